package talosim

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"github.com/google/uuid"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// defaultTalosVersion is the version that a machine boots unless its spec has another.
const defaultTalosVersion = "v1.12.6"

// MachineSpec describes a machine's hardware. Only Address is required.
type MachineSpec struct {
	// Address is the machine's DHCP lease, a unique address in 127.0.0.0/8.
	Address netip.Addr `json:"address"`
	// UUID is the hardware UUID. The default is derived from Address.
	UUID string `json:"uuid,omitempty"`
	// MAC is the address of the network interface. The default is derived from Address.
	MAC string `json:"mac,omitempty"`
	// Cores is the number of CPU cores. The default is 4.
	Cores int `json:"cores,omitempty"`
	// MemoryMiB is the memory size. The default is 8192.
	MemoryMiB int `json:"memoryMiB,omitempty"`
	// DiskGiB is the size of the system disk, /dev/sda. The default is 64.
	DiskGiB int `json:"diskGiB,omitempty"`
	// Disks, if set, replaces /dev/sda.
	Disks []DiskSpec `json:"disks,omitempty"`
	// Schematic is the Image Factory schematic ID of the boot image, if it has one.
	Schematic string `json:"schematic,omitempty"`
	// TalosVersion is the version of the boot image. The default is v1.12.6.
	TalosVersion string `json:"talosVersion,omitempty"`
	// UserData is a machine config used when the disk has none. As with a cloud image, the machine
	// then skips maintenance mode and installation.
	UserData string `json:"userData,omitempty"`
	// Hostname is the name that the platform gives the machine. One in the config takes precedence.
	Hostname string `json:"hostname,omitempty"`
}

// record is a machine's persistent state.
type record struct {
	MachineSpec
	// Disk is nil until Talos is installed.
	Disk *disk `json:"disk,omitempty"`
	// Off is true from a shutdown until the next PowerOn.
	Off     bool `json:"off,omitempty"`
	Boots   int  `json:"boots"`
	Applies int  `json:"applies"`
	Resets  int  `json:"resets"`
	// Leftovers are the directories on user volumes that have outlived their installation.
	Leftovers []string `json:"leftovers,omitempty"`
	// QuorumLosses is described at [State.QuorumLosses].
	QuorumLosses int `json:"quorumLosses,omitempty"`
}

// disk is an installed system disk.
type disk struct {
	TalosVersion string `json:"talosVersion"`
	Schematic    string `json:"schematic,omitempty"`
	// Device is the disk's path. The default is the first disk.
	Device string `json:"device,omitempty"`
	// StagedVersion and StagedSchematic are installed at the next boot.
	StagedVersion   string `json:"stagedVersion,omitempty"`
	StagedSchematic string `json:"stagedSchematic,omitempty"`
	// Config is the persistent machine config, which is loaded at boot.
	Config []byte `json:"config"`
	// NodeID is the discovery identity. It changes when the STATE partition is wiped.
	NodeID string `json:"nodeId"`
	// EtcdMember is the ID of the member that owns the etcd data directory, or 0 if it is empty.
	EtcdMember uint64 `json:"etcdMember,omitempty"`
	// Meta holds the values in the META partition, by key.
	Meta map[uint8]string `json:"meta,omitempty"`
	// EtcdUpload is the snapshot that a recovery starts from.
	EtcdUpload []byte `json:"etcdUpload,omitempty"`
	// Volumes are the directories that workloads have written to.
	Volumes []string `json:"volumes,omitempty"`
}

func newRecord(spec MachineSpec) (*record, error) {
	if spec.UUID == "" {
		spec.UUID = uuid.NewSHA1(uuid.NameSpaceURL, []byte("talosim:"+spec.Address.String())).String()
	} else if _, err := uuid.Parse(spec.UUID); err != nil {
		return nil, fmt.Errorf("machine %s: uuid: %w", spec.Address, err)
	}
	if _, err := net.ParseMAC(spec.MAC); err != nil && spec.MAC != "" {
		return nil, fmt.Errorf("machine %s: mac: %w", spec.Address, err)
	}
	if spec.Cores < 0 || spec.MemoryMiB < 0 || spec.DiskGiB < 0 {
		return nil, fmt.Errorf("machine %s: cores, memory and disk must not be negative", spec.Address)
	}
	for _, d := range spec.Disks {
		if d.Name == "" || d.GiB < 0 {
			return nil, fmt.Errorf("machine %s: every disk needs a name and a size that is not negative", spec.Address)
		}
	}
	spec.MAC = cmp.Or(spec.MAC, defaultMAC(spec.Address))
	spec.Cores = cmp.Or(spec.Cores, 4)
	spec.MemoryMiB = cmp.Or(spec.MemoryMiB, 8192)
	spec.DiskGiB = cmp.Or(spec.DiskGiB, 64)
	spec.TalosVersion = "v" + strings.TrimPrefix(cmp.Or(spec.TalosVersion, defaultTalosVersion), "v")
	return &record{MachineSpec: spec}, nil
}

// stateDir stores records as SUBDIR/NAME.json. The empty stateDir stores nothing.
type stateDir string

// Subdirectories of a stateDir.
const (
	machinesDir = "machines"
	clustersDir = "clusters"
)

// loadAll reads the records in a subdirectory, creating it if necessary.
func loadAll[T any](d stateDir, subdir string) ([]*T, error) {
	if d == "" {
		return nil, nil
	}
	dir := filepath.Join(string(d), subdir)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var list []*T
	for _, e := range entries {
		if !strings.HasSuffix(e.Name(), ".json") {
			continue
		}
		path := filepath.Join(dir, e.Name())
		data, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		v := new(T)
		if err := json.Unmarshal(data, v); err != nil {
			return nil, fmt.Errorf("parse %s (delete the file to start without it): %w", path, err)
		}
		list = append(list, v)
	}
	return list, nil
}

func (d stateDir) save(subdir, name string, v any) error {
	if d == "" {
		return nil
	}
	data, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode %s/%s: %w", subdir, name, err)
	}
	return atomicfile.Write(filepath.Join(string(d), subdir, name+".json"), data, 0o600)
}

func (d stateDir) remove(subdir, name string) error {
	if d == "" {
		return nil
	}
	if err := os.Remove(filepath.Join(string(d), subdir, name+".json")); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
