package server

import (
	"errors"
	"fmt"
	"os"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/diskspace"
)

// watchDisk adds the health check and the metrics of free space.
func (s *Server) watchDisk() {
	s.addHealthCheck("disk", s.checkDisk)
	gauge := func(name, help string, value func(diskspace.Usage) int64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			u, _ := diskspace.Of(string(s.config.Data)) // the health check reports a failure
			return float64(value(u))
		})
	}
	s.metrics.MustRegister(
		gauge("freehold_disk_available_bytes", "Free space on the file system of the data directory.",
			func(u diskspace.Usage) int64 { return u.Available }),
		gauge("freehold_disk_reserved_bytes", "Free space that uploads, snapshots and backups must leave for the database.",
			diskspace.Usage.Floor),
	)
}

// checkDisk returns an error well before the server has to refuse data for lack of space.
func (s *Server) checkDisk() (string, error) {
	message, err := describeSpace("the data directory", string(s.config.Data))
	if s.config.BlobDir == "" || sameFileSystem(s.config.BlobDir, string(s.config.Data)) {
		return message, err
	}
	blobMessage, blobErr := describeSpace("--blob-dir", s.config.BlobDir)
	return message + "; " + blobMessage, errors.Join(err, blobErr)
}

func describeSpace(name, path string) (string, error) {
	u, err := diskspace.Of(path)
	if err != nil {
		return "", err
	}
	message := fmt.Sprintf("%s has %d of %d MiB free", name, u.Available>>20, u.Total>>20)
	if !u.Low() {
		return message, nil
	}
	return "", fmt.Errorf("the disk is almost full: %s, and uploads, snapshots and backups are refused at %d MiB; "+
		"delete images, snapshots or other files, or enlarge the disk", message, u.Floor()>>20)
}

func sameFileSystem(a, b string) bool {
	var x, y unix.Stat_t
	return unix.Stat(a, &x) == nil && unix.Stat(b, &y) == nil && x.Dev == y.Dev
}

// checkRunSpace returns an error unless an OpenTofu run may start. Runs write little and repair
// clusters, so they may use half of the space that bulk data has to leave.
func (d DataDir) checkRunSpace() error {
	u, err := diskspace.Of(d.runs())
	if err != nil {
		return err
	}
	return u.Admit(-u.Floor() / 2)
}

// checkBackupSpace returns an error if a backup would take space that the database needs. Each of
// dirs is going to hold one copy of the database.
func (d DataDir) checkBackupSpace(dirs ...string) error {
	var copies int64
	for _, dir := range dirs {
		if sameFileSystem(dir, string(d)) {
			copies++
		}
	}
	if copies == 0 {
		return nil
	}
	return diskspace.Check(string(d), copies*d.databaseSize())
}

// databaseSize returns the size of the SQLite database with its log, or 0 if there is none.
func (d DataDir) databaseSize() (size int64) {
	for _, suffix := range []string{"", "-wal"} {
		if info, err := os.Stat(d.database() + suffix); err == nil {
			size += info.Size()
		}
	}
	return size
}
