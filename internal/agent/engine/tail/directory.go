package tail

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

var (
	numberSuffix = regexp.MustCompile(`^\.\d{1,5}$`)
	dateSuffix   = regexp.MustCompile(`^[._-]\d{4}[._-]?\d\d[._-]?\d\d[\dTZ:._-]*$`)
	date         = regexp.MustCompile(`20\d\d[._-]?\d\d[._-]?\d\d([T_-]?\d\d)*`)
	digits       = regexp.MustCompile(`\d+`)
)

// isRotatedName reports whether name is unmistakably that of a rotated version of the file base.
// For app.log, that excludes app-2.log, which may be the log of another program.
func isRotatedName(base, name string) bool {
	if suffix, ok := strings.CutPrefix(name, base); ok {
		return suffix == ".old" || numberSuffix.MatchString(suffix) || dateSuffix.MatchString(suffix)
	}
	suffix, ok := strings.CutPrefix(stem(name), stem(base))
	return ok && filepath.Ext(name) == filepath.Ext(base) && dateSuffix.MatchString(suffix)
}

func stem(name string) string { return strings.TrimSuffix(name, filepath.Ext(name)) }

// namingScheme returns name without the parts that may vary between rotations of the file base. Other
// numbers remain, because they tell worker-1.log from worker-2.log.
func namingScheme(base, name string) string {
	if suffix, ok := strings.CutPrefix(name, stem(base)); ok {
		return stem(base) + digits.ReplaceAllString(suffix, "/")
	}
	return date.ReplaceAllString(name, "/")
}

// entry is a regular file that a scan has found.
type entry struct {
	path string
	info os.FileInfo
	// current means that the tailed path leads to this file. rotated means that its name is that of a
	// rotated version, and related that it at least starts like one.
	current, rotated, related bool
	scheme                    string
	owner                     *cursor
	// decode is nil unless the file is a compressed rotation.
	decode  decoder
	catalog *catalog
	// file and content are set by open, and so is archive if the file is compressed.
	file    source
	content fingerprint
	archive *archive
}

func (e *entry) inode() uint64 { return e.info.Sys().(*syscall.Stat_t).Ino }

// generation returns the N of a name such as app.log.N or app.N.log, or 0.
func (e *entry) generation() int {
	for _, ext := range []string{filepath.Ext(e.path), filepath.Ext(stem(e.path))} {
		if numberSuffix.MatchString(ext) {
			n, _ := strconv.Atoi(ext[1:])
			return n
		}
	}
	return 0
}

// errRotating means that a file was renamed or truncated during a scan.
var errRotating = errors.New("the file keeps being rotated")

func (e *entry) open() error {
	if e.file != nil {
		return nil
	}
	f, err := os.Open(e.path)
	if errors.Is(err, os.ErrNotExist) {
		return errRotating
	}
	if err != nil {
		return err
	}
	if err := e.load(plainFile{f}); err != nil {
		_ = f.Close()
		return cmp.Or(ignoreEOF(err), errRotating)
	}
	return nil
}

func (e *entry) load(f plainFile) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if !os.SameFile(info, e.info) {
		return errRotating
	}
	var file source = f
	if e.decode != nil {
		if e.archive, err = e.catalog.open(f, e.decode); err != nil {
			return err
		}
		file = e.archive
	}
	if e.content, err = file.fingerprint(); err != nil {
		return err
	}
	e.file = file
	return nil
}

// claimed reports whether e, which must be open, is an archive whose lines are not new.
func (e *entry) claimed() bool { return e.archive != nil && e.archive.Claimed }

// newEntry describes the file at path, which was found while looking for the file at tailed.
func newEntry(tailed, path string, info os.FileInfo) *entry {
	base, name := filepath.Base(tailed), filepath.Base(path)
	e := &entry{path: path, info: info, current: path == tailed, related: strings.HasPrefix(name, stem(base))}
	if isRotatedName(base, stem(name)) {
		e.decode = decoderFor(name)
	}
	e.rotated = e.decode != nil || isRotatedName(base, name)
	e.scheme = namingScheme(base, name)
	return e
}

// listStable is like list, but returns errRotating unless a second listing agrees. A file that is renamed
// during a listing can be missing from it. It would count as lost, and later be mistaken for a new one.
func listStable(path string, known []string, all bool) ([]*entry, error) {
	entries, err := list(path, known, all)
	if err != nil {
		return nil, err
	}
	again, err := list(path, known, false)
	if err != nil {
		return nil, err
	}
	if !maps.Equal(rotationPaths(entries), rotationPaths(again)) {
		return nil, errRotating
	}
	return entries, nil
}

func rotationPaths(entries []*entry) map[string]fileID {
	paths := map[string]fileID{}
	for _, e := range entries {
		if e.current || e.rotated {
			paths[e.path] = idOf(e.info)
		}
	}
	return paths
}

// list returns the file at path, those at the known paths, and the related files in its directory, or
// all files there. They are sorted by age, with the current file last.
func list(path string, known []string, all bool) ([]*entry, error) {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	path = filepath.Clean(path)
	dir, base := filepath.Dir(path), filepath.Base(path)
	siblings, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("look for rotated files: %w", err)
	}
	paths := append([]string{path}, known...)
	present := map[string]bool{}
	for _, s := range siblings {
		if s.Type().IsRegular() && (all || strings.HasPrefix(s.Name(), stem(base))) {
			p := filepath.Join(dir, s.Name())
			paths = append(paths, p)
			present[p] = true
		}
	}
	var entries, current []*entry
	listed := map[fileID]bool{}
	for _, p := range paths {
		info, err := os.Stat(p)
		e := newEntry(path, p, info)
		switch {
		case e.decode != nil && present[stem(p)]:
			continue // an archive is complete once its original is deleted
		case errors.Is(err, os.ErrNotExist) && present[p] && e.rotated:
			return nil, errRotating
		case errors.Is(err, os.ErrNotExist):
			continue
		case err != nil:
			return nil, err
		case p == path && !info.Mode().IsRegular():
			return nil, fmt.Errorf("%s is not a regular file", p)
		case !info.Mode().IsRegular() || listed[idOf(info)]:
			continue
		}
		listed[idOf(info)] = true
		if e.current {
			current = append(current, e)
		} else {
			entries = append(entries, e)
		}
	}
	slices.SortFunc(entries, func(a, b *entry) int {
		return cmp.Or(a.info.ModTime().Compare(b.info.ModTime()), b.generation()-a.generation(), cmp.Compare(a.path, b.path))
	})
	return append(entries, current...), nil
}

// fileID identifies a file while it is open.
type fileID struct{ device, inode uint64 }

func idOf(info os.FileInfo) fileID {
	stat := info.Sys().(*syscall.Stat_t)
	return fileID{stat.Dev, stat.Ino}
}
