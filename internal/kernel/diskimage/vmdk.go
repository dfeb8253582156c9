package diskimage

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"strings"

	"github.com/klauspost/compress/zlib"
)

const (
	vmdkMagic = "KDMV"
	mergeVMDK = "run 'qemu-img convert -O qcow2' on the main .vmdk file, next to all of its parts, or export the VM as an OVA"
)

// vmdkHeader is the header of a sparse extent, with sizes and offsets in bytes. A grain is the unit of
// allocation. The directory points to tables, which point to grains.
type vmdkHeader struct {
	capacity, grainBytes              int64
	descriptorOffset, descriptorBytes int64
	directoryOffset, tableEntries     int64
	dataOffset                        int64
	compressed, hasFooter             bool
}

func parseVMDKHeader(b []byte) (vmdkHeader, error) {
	h := vmdkHeader{
		capacity:         le64(b[12:]) * sectorBytes,
		grainBytes:       le64(b[20:]) * sectorBytes,
		descriptorOffset: le64(b[28:]) * sectorBytes,
		descriptorBytes:  le64(b[36:]) * sectorBytes,
		tableEntries:     le32(b[44:]),
		directoryOffset:  le64(b[56:]) * sectorBytes,
		hasFooter:        hasAt(b, 56, "\xff\xff\xff\xff\xff\xff\xff\xff"),
		dataOffset:       le64(b[64:]) * sectorBytes,
		compressed:       le16(b[77:]) == 1,
	}
	knownVersion := hasAt(b, 0, vmdkMagic) && le32(b[4:]) <= 3
	validGrain := isPowerOfTwo(h.grainBytes) && h.grainBytes <= 16<<20
	validTables := h.tableEntries > 0 && h.tableEntries <= 512
	if !knownVersion || !validGrain || !validTables {
		return h, corrupt("VMDK's header")
	}
	return h, checkVirtualSize(h.capacity)
}

func inspectVMDK(s *scanner) (Info, error) {
	sector, err := s.at(0, sectorBytes)
	if err != nil {
		return Info{}, err
	}
	h, err := parseVMDKHeader(sector)
	if err != nil {
		return Info{}, err
	}
	descriptor, err := s.at(h.descriptorOffset, h.descriptorBytes)
	if err != nil {
		return Info{}, err
	}
	if err := checkVMDKDescriptor(descriptor); err != nil {
		return Info{}, err
	}
	s.require(h.dataOffset)
	s.boot = blankBootArea()
	var grains int64
	if !h.compressed || h.directoryOffset < h.dataOffset {
		if grains, err = h.scanTables(s); err != nil {
			return Info{}, err
		}
	} else if !h.hasFooter {
		s.require(h.directoryOffset + sectorBytes)
	}
	if h.compressed {
		if grains, err = h.scanStream(s); err != nil {
			return Info{}, err
		}
	}
	return Info{VirtualBytes: h.capacity, DataBytes: grains * max(h.grainBytes, allocationBytes)}, nil
}

func checkVMDKDescriptor(descriptor []byte) error {
	text, _, _ := strings.Cut(string(descriptor), "\x00")
	var whole bool
	for line := range strings.Lines(strings.ToLower(text)) {
		key, value, _ := strings.Cut(line, "=")
		key = strings.TrimSpace(key)
		value = strings.Trim(value, "\" \t\r\n")
		switch {
		case key == "parentfilenamehint" && value != "", key == "parentcid" && value != "ffffffff":
			return invalidf("the VMDK is a snapshot or a linked clone, which needs its parent; %s", mergeVMDK)
		case strings.HasPrefix(key, "encryption."):
			return invalidf("the VMDK is encrypted; decrypt the VM and export it again")
		case key == "createtype":
			whole = value == "monolithicsparse" || value == "streamoptimized"
		}
	}
	if !whole {
		return invalidf("the VMDK is only a part of a split disk; %s", mergeVMDK)
	}
	return nil
}

// scanTables requires the file to have all grains that the tables point to, and returns their number.
func (h vmdkHeader) scanTables(s *scanner) (grains int64, err error) {
	directory, err := s.at(h.directoryOffset, 4*divideUp(h.capacity, h.tableEntries*h.grainBytes))
	if err != nil {
		return 0, err
	}
	storedBytes := h.grainBytes
	if h.compressed || h.capacity%h.grainBytes != 0 {
		storedBytes = sectorBytes // a grain may be shorter
	}
	tables := vmdkOffsets(directory)
	slices.Sort(tables)
	for _, offset := range slices.Compact(tables) {
		table, err := s.at(offset, 4*h.tableEntries)
		if err != nil {
			return 0, err
		}
		isFirstTable := offset == le32(directory)*sectorBytes
		if first := vmdkOffsets(table[:4]); isFirstTable && len(first) > 0 && !h.compressed {
			s.locateBootArea(first[0], h.grainBytes, encodingNone)
		}
		for _, grain := range vmdkOffsets(table) {
			s.require(grain + storedBytes)
			grains++
		}
	}
	return grains, nil
}

// vmdkOffsets returns the allocated entries of a directory or a table.
func vmdkOffsets(table []byte) (offsets []int64) {
	const zeroed = 1
	for entry := range slices.Chunk(table, 4) {
		if le32(entry) > zeroed {
			offsets = append(offsets, le32(entry)*sectorBytes)
		}
	}
	return offsets
}

// scanStream verifies the compressed grains of a streamOptimized file, and returns their number. Each grain
// and each piece of metadata starts with a marker.
func (h vmdkHeader) scanStream(s *scanner) (grains int64, err error) {
	const markerFooter, grainMarkerBytes = 3, 12
	var footerEnd int64
	var decoder inflater
	marker := make([]byte, sectorBytes)
	for next := h.dataOffset; ; {
		if err := s.skipTo(next); err != nil {
			return 0, err
		}
		if _, err := io.ReadFull(s, marker); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return 0, endIsTruncation(err)
		}
		compressedBytes := le32(marker[8:])
		if compressedBytes == 0 {
			next = s.position + le64(marker)*sectorBytes
			if le32(marker[12:]) == markerFooter {
				footerEnd = next
			}
			continue
		}
		next += divideUp(grainMarkerBytes+compressedBytes, sectorBytes) * sectorBytes
		grain := io.LimitReader(io.MultiReader(bytes.NewReader(marker[grainMarkerBytes:]), s), compressedBytes)
		data, err := decoder.inflate(grain, h.grainBytes+1)
		size := int64(len(data))
		want := min(h.grainBytes, h.capacity-le64(marker)*sectorBytes)
		if errors.Is(err, io.ErrUnexpectedEOF) {
			return 0, errTruncated
		}
		if err != nil || want <= 0 || size < want || size > h.grainBytes {
			return 0, corrupt("VMDK's data")
		}
		if le64(marker) == 0 {
			s.boot = bootArea{data: bytes.Clone(data)}
		}
		grains++
	}
	// Only the end-of-stream marker follows the footer.
	if h.hasFooter && s.position != footerEnd+sectorBytes {
		return 0, invalidf("the VMDK does not end with its footer, and may be truncated; %s", copyAgain)
	}
	return grains, nil
}

// inflater reuses one zlib decoder and one buffer.
type inflater struct {
	decoder io.Reader
	output  bytes.Buffer
}

// inflate returns up to limit bytes of the content of r. They are valid until the next call.
func (f *inflater) inflate(r io.Reader, limit int64) (data []byte, err error) {
	if used, ok := f.decoder.(zlib.Resetter); ok {
		err = used.Reset(r, nil)
	} else {
		f.decoder, err = zlib.NewReader(r)
	}
	if err != nil {
		return nil, err
	}
	f.output.Reset()
	_, err = f.output.ReadFrom(io.LimitReader(f.decoder, limit))
	return f.output.Bytes(), err
}
