package guest

import (
	"context"
	_ "embed"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/diskfs/go-diskfs/backend/file"
	"github.com/diskfs/go-diskfs/filesystem/iso9660"
	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// seedLabel is the volume label that NoCloud requires.
const seedLabel = "cidata"

func (g *Guests) seedPath(id string) string {
	return filepath.Join(g.cfg.BaseDir, "vms", id, "seed.iso")
}

// Seed writes the VM's NoCloud image and returns its path. The output is deterministic. A running
// guest keeps the previous image.
func (g *Guests) Seed(_ context.Context, d vm.GuestData) (string, error) {
	path := g.seedPath(d.ID)
	if err := g.writeSeed(path, d); err != nil {
		return "", fmt.Errorf("write the seed of %s: %w", d.ID, err)
	}
	return path, nil
}

func (g *Guests) writeSeed(path string, d vm.GuestData) error {
	documents, err := seedFiles(d)
	if err != nil {
		return err
	}
	work, err := os.MkdirTemp(filepath.Dir(path), ".seed-*")
	if err != nil {
		return fmt.Errorf("create work directory: %w", err)
	}
	defer os.RemoveAll(work)
	image := filepath.Join(work, "seed.iso")
	if err := createISO(image, filepath.Join(work, "files"), documents); err != nil {
		return err
	}
	// The seed holds secrets and all VMs run with the same group ID, so only the owner may read it.
	// It needs no fsync because it is rewritten before every start.
	if err := errors.Join(os.Chown(image, d.UID, g.cfg.UIDBase), os.Chmod(image, 0o400)); err != nil {
		return fmt.Errorf("restrict access: %w", err)
	}
	return os.Rename(image, path)
}

// seedFiles returns the contents of the seed by file name.
func seedFiles(d vm.GuestData) (map[string][]byte, error) {
	m := metaData{InstanceID: quoted(d.InstanceID), LocalHostname: quoted(d.Hostname), Hostname: quoted(d.Hostname), Metadata: map[quoted]quoted{}}
	for _, key := range d.SSHKeys {
		m.PublicKeys = append(m.PublicKeys, quoted(key))
	}
	for key, value := range d.Metadata {
		m.Metadata[quoted(key)] = quoted(value)
	}
	meta, err := yaml.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encode meta-data: %w", err)
	}
	vendor, err := vendorData(d)
	if err != nil {
		return nil, fmt.Errorf("encode vendor-data: %w", err)
	}
	documents := map[string][]byte{"meta-data": meta, "user-data": []byte(d.UserData), "vendor-data": vendor}
	if d.Network.MAC != "" {
		if documents["network-config"], err = yaml.Marshal(networkConfigOf(d)); err != nil {
			return nil, fmt.Errorf("encode network-config: %w", err)
		}
	}
	return documents, nil
}

// vendorData makes cloud-init apply the SSH keys and the network configuration at every boot. By
// default it applies them only at the first. It also prepares the SSH server for logins by the host,
// and gives a clone its own machine ID.
func vendorData(d vm.GuestData) ([]byte, error) {
	parts, err := yaml.Marshal([]map[string]quoted{
		{"type": "text/cloud-config", "content": "#cloud-config\nupdates: {network: {when: [boot-new-instance, boot]}}\n"},
		{"type": "text/cloud-boothook", "filename": "freehold-machine-id", "content": quoted(machineIDHook(d))},
		{"type": "text/cloud-boothook", "filename": "freehold-sshd", "content": quoted(sshdHook(d))},
		{"type": "text/cloud-boothook", "filename": "freehold-ssh-keys", "content": quoted(keyScript(d, true))},
	})
	return append([]byte("#cloud-config-archive\n"), parts...), err
}

//go:embed machineid.sh
var machineIDScript string

func machineIDHook(d vm.GuestData) string {
	return fmt.Sprintf("#!/bin/sh\ninstance=%s\n%s", d.InstanceID, machineIDScript)
}

// quoted is a string that is always written in double quotes. The encoder would leave some strings
// unquoted that cloud-init, which reads YAML 1.1, takes for dates, numbers or syntax errors.
type quoted string

// MarshalYAML implements [yaml.Marshaler].
func (q quoted) MarshalYAML() (any, error) {
	return &yaml.Node{Kind: yaml.ScalarNode, Style: yaml.DoubleQuotedStyle, Value: string(q)}, nil
}

// metaData is the NoCloud meta-data file. cloud-init reads local-hostname; Talos prefers hostname.
type metaData struct {
	InstanceID    quoted            `yaml:"instance-id"`
	LocalHostname quoted            `yaml:"local-hostname"`
	Hostname      quoted            `yaml:"hostname"`
	PublicKeys    []quoted          `yaml:"public-keys"`
	Metadata      map[quoted]quoted `yaml:"metadata,omitempty"`
}

// networkConfig is the subset of network-config version 2 that cloud-init, netplan and Talos all
// support. Gateways are therefore written as /0 routes.
type networkConfig struct {
	Version   int                 `yaml:"version"`
	Ethernets map[string]ethernet `yaml:"ethernets"`
}

type ethernet struct {
	Match struct {
		MAC quoted `yaml:"macaddress"`
	} `yaml:"match"`
	SetName     string         `yaml:"set-name"`
	DHCP4       bool           `yaml:"dhcp4"`
	DHCP6       bool           `yaml:"dhcp6"`
	AcceptRA    bool           `yaml:"accept-ra"`
	MTU         int            `yaml:"mtu,omitempty"`
	Addresses   []netip.Prefix `yaml:"addresses,omitempty"`
	Routes      []route        `yaml:"routes,omitempty"`
	Nameservers struct {
		Addresses []netip.Addr `yaml:"addresses"`
		Search    []string     `yaml:"search,omitempty"`
	} `yaml:"nameservers,omitempty"`
	DHCPIdentifier string `yaml:"dhcp-identifier,omitempty"`
	DHCP4Overrides struct {
		RouteMetric int `yaml:"route-metric"`
	} `yaml:"dhcp4-overrides,omitempty"`
	// Optional keeps the boot from waiting for the interface.
	Optional bool `yaml:"optional,omitempty"`
}

type route struct {
	To     string `yaml:"to"`
	Via    string `yaml:"via"`
	From   string `yaml:"from,omitempty"`
	Metric int    `yaml:"metric,omitempty"`
}

const linkName = "eth0"

// The routed interface has the preferred default routes, because mesh and public traffic depend on them.
const routedMetric, firstBridgedMetric = 50, 100

func networkConfigOf(d vm.GuestData) networkConfig {
	ethernets := map[string]ethernet{}
	if !d.NoRoutedNIC {
		metric := 0
		if len(d.BridgedNICs) > 0 {
			metric = routedMetric
		}
		ethernets[linkName] = routedEthernet(d.Network, metric)
	}
	for _, nic := range d.BridgedNICs {
		// The kernel may have given ethN to another interface.
		e := ethernet{SetName: fmt.Sprintf("lan%d", nic.Index), DHCP4: true, AcceptRA: true, DHCPIdentifier: "mac", Optional: len(ethernets) > 0}
		e.Match.MAC = quoted(nic.MAC)
		e.DHCP4Overrides.RouteMetric = firstBridgedMetric + nic.Index
		ethernets[e.SetName] = e
	}
	return networkConfig{Version: 2, Ethernets: ethernets}
}

func routedEthernet(g network.GuestConfig, metric int) ethernet {
	e := ethernet{SetName: linkName, MTU: g.MTU, Addresses: g.Addresses}
	e.Match.MAC = quoted(g.MAC)
	e.Nameservers.Addresses = g.DNS
	e.Nameservers.Search = g.Search
	for _, gateway := range g.Gateways {
		e.Routes = append(e.Routes, route{To: netip.PrefixFrom(gateway, 0).Masked().String(), Via: gateway.String(), Metric: metric})
	}
	for _, r := range g.Routes {
		entry := route{To: r.To.String(), Via: r.Via.String()}
		if r.Source.IsValid() {
			entry.From = r.Source.String()
		}
		e.Routes = append(e.Routes, entry)
	}
	return e
}

const (
	isoSector = 2048
	// seedBytes is the size of every seed, so that the guest's disk keeps its size when a migration
	// replaces the file. It is enough for the largest seed. The file is sparse, so padding takes no space.
	seedBytes = 16 << 20
)

// createISO writes an ISO 9660 image with Rock Ridge and Joliet names, staging the files in dir.
func createISO(path, dir string, documents map[string][]byte) error {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return fmt.Errorf("create staging directory: %w", err)
	}
	size := int64(512 << 10) // room for the file system's own structures
	for name, content := range documents {
		size += int64(len(content)) + isoSector
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o400); err != nil {
			return fmt.Errorf("stage %s: %w", name, err)
		}
	}
	storage, err := file.CreateFromPath(path, size)
	if err != nil {
		return fmt.Errorf("create ISO file: %w", err)
	}
	defer storage.Close()
	image, err := iso9660.Create(storage, size, 0, isoSector, dir)
	if err != nil {
		return fmt.Errorf("create ISO file system: %w", err)
	}
	if err := image.Finalize(iso9660.FinalizeOptions{RockRidge: true, Joliet: true, VolumeIdentifier: seedLabel}); err != nil {
		return fmt.Errorf("write ISO file system: %w", err)
	}
	if size > seedBytes {
		return fmt.Errorf("the content exceeds %d bytes", seedBytes)
	}
	if err := normalizeISO(path); err != nil {
		return fmt.Errorf("normalize ISO image: %w", err)
	}
	return os.Truncate(path, seedBytes)
}

// normalizeISO sets all timestamps to a fixed date and pads the volume label with spaces instead of
// the library's NULs.
func normalizeISO(path string) error {
	image, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	const (
		firstDescriptor = 16 * isoSector

		// Types of volume descriptor, stored in the first byte.
		primary       = 1
		supplementary = 2
		terminator    = 255

		// Byte offsets in a volume descriptor.
		rootRecord      = 156
		volumeName      = 40
		volumeNameEnd   = 72
		descriptorTimes = 813 // four consecutive timestamps

		// Byte offsets in a directory record.
		extentSector = 2
		extentBytes  = 10

		rootRecordSize = 34
		timeDigits     = "2000010100000000\x00" // 2000-01-01 00:00:00.00 UTC
	)
	for at := firstDescriptor; at+isoSector <= len(image) && image[at] != terminator; at += isoSector {
		descriptor := image[at:][:isoSector]
		if descriptor[0] != primary && descriptor[0] != supplementary {
			continue
		}
		space := []byte(" ")
		if descriptor[0] == supplementary {
			space = []byte("\x00 ") // Joliet names are in big-endian UCS-2
		}
		name := descriptor[volumeName:volumeNameEnd]
		for i := len(seedLabel) * len(space); i < len(name); i += len(space) {
			copy(name[i:], space)
		}
		for i := range 4 {
			copy(descriptor[descriptorTimes+i*len(timeDigits):], timeDigits)
		}
		resetRecordTimes(descriptor[rootRecord:][:rootRecordSize])
		start := int(binary.LittleEndian.Uint32(descriptor[rootRecord+extentSector:])) * isoSector
		end := start + int(binary.LittleEndian.Uint32(descriptor[rootRecord+extentBytes:]))
		if end > len(image) {
			return errors.New("root directory extends past the end of the image")
		}
		for start < end {
			length := int(image[start])
			if length == 0 { // padding to the end of the sector
				start += isoSector - start%isoSector
				continue
			}
			resetRecordTimes(image[start:][:length])
			start += length
		}
	}
	return os.WriteFile(path, image, 0o600)
}

// resetRecordTimes sets the timestamps of a directory record, including its Rock Ridge ones.
func resetRecordTimes(record []byte) {
	const (
		date = "\x64\x01\x01\x00\x00\x00\x00" // 2000-01-01 00:00:00 UTC; years count from 1900

		dateOffset       = 18
		nameLengthOffset = 32
		nameOffset       = 33
	)
	copy(record[dateOffset:], date)
	nameEnd := nameOffset + int(record[nameLengthOffset])
	paddedEnd := nameEnd + nameEnd%2
	extensions := record[min(len(record), paddedEnd):]
	// Each extension has a 4-byte header: a two-letter signature, its total length and a version.
	// In a "TF" extension, one byte of flags and then the timestamps follow.
	const (
		lengthOffset     = 2
		headerSize       = 4
		timestampsOffset = headerSize + 1
	)
	for len(extensions) > headerSize {
		length := int(extensions[lengthOffset])
		if length < headerSize || length > len(extensions) {
			return
		}
		if string(extensions[:2]) == "TF" {
			for at := timestampsOffset; at+len(date) <= length; at += len(date) {
				copy(extensions[at:], date)
			}
		}
		extensions = extensions[length:]
	}
}
