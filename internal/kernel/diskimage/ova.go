package diskimage

import (
	"archive/tar"
	"context"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"net/url"
	"path"
	"regexp"
	"strings"
)

const (
	maxMembers = 64
	// maxTextBytes limits a descriptor or a manifest.
	maxTextBytes = 4 << 20
	extractDisk  = "extract it with tar and import the boot disk"
)

// Appliance is the VM that an OVA describes. Zero values are unspecified.
type Appliance struct {
	// Disk is the name of the disk in the archive; see [OpenMember].
	Disk       string
	DiskFormat Format
	CPUs       int64
	MemoryMiB  int64
	// VirtioNIC reports whether the VM has a virtio network interface, and therefore a driver for one.
	VirtioNIC bool
}

// archive is what has been read of an OVA. Its files may come in any order.
type archive struct {
	descriptor []byte
	manifest   string
	members    map[string]*member
}

type member struct {
	// digests are keyed by the names that manifests use for the algorithms.
	digests map[string]hash.Hash
	// disk and diskErr are the result of reading the file as a disk.
	disk    Info
	diskErr error
}

func inspectOVA(ctx context.Context, r io.Reader) (Info, error) {
	a := &archive{members: map[string]*member{}}
	for files := tar.NewReader(r); ; {
		name, err := nextMember(files)
		if errors.Is(err, io.EOF) {
			return a.describe()
		}
		if err == nil {
			err = a.add(ctx, name, files)
		}
		if err != nil {
			return Info{}, endIsTruncation(err)
		}
	}
}

// OpenMember returns the content of the named file in an uncompressed OVA.
func OpenMember(ova io.Reader, name string) (io.Reader, error) {
	for files := tar.NewReader(ova); ; {
		found, err := nextMember(files)
		if err != nil {
			return nil, endIsTruncation(err)
		}
		if found == name {
			return files, nil
		}
	}
}

// nextMember advances to the next regular file, and returns its name.
func nextMember(files *tar.Reader) (string, error) {
	for {
		h, err := files.Next()
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || IsInvalid(err) {
			return "", err
		}
		if err != nil {
			return "", corrupt("archive")
		}
		if h.Size > maxFileBytes { // a sparse file is not limited by the archive's size
			return "", invalidf("%.80q in the archive is larger than %d TiB; %s", h.Name, maxFileBytes>>40, extractDisk)
		}
		regular := h.Typeflag == tar.TypeReg || h.Typeflag == tar.TypeGNUSparse
		name := path.Base(h.Name)
		if regular && !strings.HasPrefix(name, "._") { // macOS keeps attributes in such files
			return name, nil
		}
	}
}

func (a *archive) add(ctx context.Context, name string, content io.Reader) error {
	if a.members[name] != nil || len(a.members) == maxMembers {
		return invalidf("unsupported format tar: an OVA has at most %d files, with different names; %s", maxMembers, extractDisk)
	}
	m := &member{digests: map[string]hash.Hash{}, diskErr: invalidf("not a disk image")}
	a.members[name] = m
	content = &trackedReader{ctx: ctx, source: content}
	// Any algorithm may be needed if the manifest comes last, as VirtualBox writes it.
	for algorithm, sum := range map[string]hash.Hash{"SHA1": sha1.New(), "SHA256": sha256.New(), "SHA512": sha512.New()} {
		if a.manifest == "" || strings.Contains(a.manifest, algorithm) {
			m.digests[algorithm] = sum
			content = io.TeeReader(content, sum)
		}
	}
	extension := strings.ToLower(path.Ext(name))
	if extension != ".ovf" && extension != ".mf" {
		m.disk, m.diskErr = inspect(ctx, content, true)
		return discardMember(content)
	}
	text, _ := io.ReadAll(io.LimitReader(content, maxTextBytes+1)) // the next read repeats an error
	switch {
	case len(text) > maxTextBytes:
		return invalidf("%.80q in the OVA is larger than %d MiB; %s", name, maxTextBytes>>20, extractDisk)
	case extension == ".ovf" && a.descriptor == nil:
		a.descriptor = text
	case extension == ".mf" && a.manifest == "":
		a.manifest = strings.ReplaceAll(string(text), "SHA2-", "SHA") // as OpenSSL 3 names them
	default:
		return invalidf("the OVA has several %s files; %s", extension, extractDisk)
	}
	return discardMember(content)
}

func discardMember(content io.Reader) error {
	_, err := io.Copy(io.Discard, content)
	err = endIsTruncation(err)
	if err != nil && !IsInvalid(err) {
		return corrupt("archive")
	}
	return err
}

// find returns the file that a descriptor or a manifest refers to, or nil. Not all tools escape names.
func (a *archive) find(reference string) (name string, m *member) {
	name = path.Base(reference)
	if unescaped, err := url.PathUnescape(name); err == nil && a.members[name] == nil {
		name = unescaped
	}
	return name, a.members[name]
}

func (a *archive) describe() (Info, error) {
	if a.descriptor == nil {
		return Info{}, invalidf("unsupported format tar: the archive has no .ovf file, so it is not an OVA; %s", extractDisk)
	}
	if err := a.checkManifest(); err != nil {
		return Info{}, err
	}
	info, err := parseOVF(a.descriptor)
	if err != nil {
		return Info{}, err
	}
	name, m := a.find(info.Appliance.Disk)
	if m == nil {
		return Info{}, invalidf("the OVA lacks its disk %.80q, and may be truncated; %s", name, copyAgain)
	}
	if m.diskErr != nil {
		return Info{}, fmt.Errorf("%.80q in the OVA: %w", name, m.diskErr)
	}
	info.Appliance.Disk = name
	info.Appliance.DiskFormat = m.disk.Format
	info.VirtualBytes = m.disk.VirtualBytes
	info.DataBytes = m.disk.DataBytes
	info.Unbootable = m.disk.Unbootable
	return info, nil
}

var manifestLine = regexp.MustCompile(`(SHA1|SHA256|SHA512) ?\((.+)\) ?= *([[:xdigit:]]+)`)

func (a *archive) checkManifest() error {
	for _, line := range manifestLine.FindAllStringSubmatch(a.manifest, -1) {
		algorithm, want := line[1], line[3]
		name, m := a.find(line[2])
		if m != nil && !strings.EqualFold(hex.EncodeToString(m.digests[algorithm].Sum(nil)), want) {
			return invalidf("%.80q in the OVA does not have the %s digest in the manifest; %s", name, algorithm, copyAgain)
		}
	}
	return nil
}
