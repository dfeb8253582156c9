package diskimage

import (
	"bytes"
	"encoding/xml"
	"io"
	"slices"
	"strconv"
	"strings"
)

// ovfEnvelope is the part of an OVF descriptor that is used. Namespaces vary, and are ignored.
type ovfEnvelope struct {
	Files []struct {
		ID        string `xml:"id,attr"`
		Href      string `xml:"href,attr"`
		ChunkSize string `xml:"chunkSize,attr"`
	} `xml:"References>File"`
	Disks []struct {
		File string `xml:"fileRef,attr"`
	} `xml:"DiskSection>Disk"`
	Configurations []struct {
		ID      string `xml:"id,attr"`
		Default string `xml:"default,attr"`
	} `xml:"DeploymentOptionSection>Configuration"`
	Systems   []ovfSystem `xml:"VirtualSystem"`
	Collected []ovfSystem `xml:"VirtualSystemCollection>VirtualSystem"`
}

type ovfSystem struct {
	Items          []ovfItem `xml:"VirtualHardwareSection>Item"`
	Ports          []ovfItem `xml:"VirtualHardwareSection>EthernetPortItem"`
	VMwareSettings []struct {
		Key   string `xml:"key,attr"`
		Value string `xml:"value,attr"`
	} `xml:"VirtualHardwareSection>Config"`
	VirtualBoxFirmware struct {
		Type string `xml:"type,attr"`
	} `xml:"Machine>Hardware>Firmware"`
}

type ovfItem struct {
	Configurations string `xml:"configuration,attr"`
	Bound          string `xml:"bound,attr"`
	Type           int    `xml:"ResourceType"`
	Subtype        string `xml:"ResourceSubType"`
	Units          string `xml:"AllocationUnits"`
	Quantity       int64  `xml:"VirtualQuantity"`
}

// Values of ovfItem.Type.
const (
	ovfProcessor = 3
	ovfMemory    = 4
	ovfEthernet  = 10
)

// parseOVF returns the firmware and the appliance, whose disk is named as in the descriptor.
func parseOVF(descriptor []byte) (Info, error) {
	// Keywords are ASCII, so the encoding matters only for text that is not used.
	decoder := xml.NewDecoder(bytes.NewReader(bytes.ToValidUTF8(descriptor, []byte("?"))))
	decoder.CharsetReader = func(_ string, r io.Reader) (io.Reader, error) { return r, nil }
	var e ovfEnvelope
	if err := decoder.Decode(&e); err != nil {
		return Info{}, invalidf("the OVA's descriptor is malformed: %.200s; %s", err, extractDisk)
	}
	systems := slices.Concat(e.Systems, e.Collected)
	if len(systems) != 1 {
		return Info{}, invalidf("the OVA describes %d VMs, but must have one; %s", len(systems), extractDisk)
	}
	disk, err := e.diskFile()
	if err != nil {
		return Info{}, err
	}
	appliance := systems[0].appliance(e.defaultConfiguration())
	appliance.Disk = disk
	return Info{Firmware: systems[0].firmware(), Appliance: appliance}, nil
}

func (e *ovfEnvelope) diskFile() (string, error) {
	if len(e.Disks) != 1 {
		return "", invalidf("the OVA has %d disks, but an image has one; %s", len(e.Disks), extractDisk)
	}
	for _, file := range e.Files {
		if file.ID != e.Disks[0].File {
			continue
		}
		if file.ChunkSize != "" {
			return "", invalidf("the OVA's disk is split into chunks; extract them with tar, join them with cat and import the result")
		}
		return file.Href, nil
	}
	return "", invalidf("the OVA's disk is blank; install the VM from its ISO instead")
}

// defaultConfiguration returns the ID of the default among the sizes that an appliance offers, if any.
func (e *ovfEnvelope) defaultConfiguration() (id string) {
	for i, c := range e.Configurations {
		if i == 0 || c.Default == "true" || c.Default == "1" {
			id = c.ID
		}
	}
	return id
}

func (s *ovfSystem) appliance(configuration string) (a Appliance) {
	const maxCPUs = 4096
	for _, item := range slices.Concat(s.Items, s.Ports) {
		selected := item.Configurations == "" || slices.Contains(strings.Fields(item.Configurations), configuration)
		switch {
		case !selected || item.Bound == "min" || item.Bound == "max":
		case item.Type == ovfProcessor && item.Quantity > 0 && item.Quantity <= maxCPUs:
			a.CPUs = item.Quantity
		case item.Type == ovfMemory:
			a.MemoryMiB = item.mebibytes()
		case item.Type == ovfEthernet && strings.Contains(strings.ToLower(item.Subtype), "virtio"):
			a.VirtioNIC = true
		}
	}
	return a
}

func (s *ovfSystem) firmware() string {
	name := strings.ToLower(s.VirtualBoxFirmware.Type)
	for _, setting := range s.VMwareSettings {
		if setting.Key == "firmware" {
			name = setting.Value
		}
	}
	switch {
	case strings.HasPrefix(name, "efi"):
		return UEFI
	case name == "bios":
		return BIOS
	}
	return ""
}

// mebibytes returns an amount of memory, or 0 if its unit is unknown or it is implausible.
func (i ovfItem) mebibytes() int64 {
	const maxBytes = int64(1) << 44
	units := strings.ToLower(strings.ReplaceAll(i.Units, " ", ""))
	shift, known := map[string]uint64{"byte": 0, "kilobytes": 10, "": 20, "mb": 20, "megabytes": 20, "gb": 30, "gigabytes": 30}[units]
	if exponent, ok := strings.CutPrefix(units, "byte*2^"); ok {
		var err error
		shift, err = strconv.ParseUint(exponent, 10, 8)
		known = err == nil
	}
	if !known || i.Quantity <= 0 || i.Quantity > maxBytes>>shift {
		return 0
	}
	return divideUp(i.Quantity<<shift, 1<<20)
}
