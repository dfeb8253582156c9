package storage

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// tempSuffix marks a layer that is being created.
const tempSuffix = ".new"

func layerName(n int) string { return fmt.Sprintf("disk.%d.qcow2", n) }

// layerNumber is the inverse of layerName.
func layerNumber(name string) (int, bool) {
	n, err := strconv.Atoi(strings.TrimSuffix(strings.TrimPrefix(name, "disk."), ".qcow2"))
	return n, err == nil && n >= 0 && layerName(n) == name
}

// layer is one file of a chain.
type layer struct {
	number    int
	header    qcow2.Header
	allocated int64
	owner     qcow2.User
}

// chain holds a disk's layers, top first, without the base image.
type chain struct {
	dir    string
	layers []layer
	// unused lists the layers that the chain no longer references.
	unused []int
}

// readChain reads the chain in dir, or returns vm.ErrNotFound. The highest-numbered layer is the
// top.
func readChain(dir string) (chain, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return chain{}, fmt.Errorf("list disk layers: %w", err)
	}
	var numbers []int
	for _, e := range entries {
		if n, ok := layerNumber(e.Name()); ok {
			numbers = append(numbers, n)
		}
	}
	if len(numbers) == 0 {
		return chain{}, vm.ErrNotFound
	}
	slices.Sort(numbers)
	c := chain{dir: dir}
	for want := numbers[len(numbers)-1]; ; {
		l, err := readLayer(filepath.Join(dir, layerName(want)), want)
		if err != nil {
			return chain{}, err
		}
		c.layers = append(c.layers, l)
		below, ok := layerNumber(l.header.Backing)
		if !ok { // reached the base image
			break
		}
		// A compromised QEMU can rewrite its headers, so guard against cycles.
		if below >= want {
			return chain{}, fmt.Errorf("backing chain is corrupt at layer %d", want)
		}
		want = below
	}
	c.unused = slices.DeleteFunc(numbers, func(n int) bool {
		return slices.ContainsFunc(c.layers, func(l layer) bool { return l.number == n })
	})
	return c, nil
}

func readLayer(path string, number int) (layer, error) {
	h, err := qcow2.Read(path)
	if err != nil {
		return layer{}, fmt.Errorf("read disk layer %d: %w", number, fsutil.StripPath(err))
	}
	var st syscall.Stat_t
	if err := syscall.Stat(path, &st); err != nil {
		return layer{}, fmt.Errorf("read disk layer %d: %w", number, err)
	}
	return layer{number: number, header: h, allocated: st.Blocks * 512, owner: qcow2.User{UID: int(st.Uid), GID: int(st.Gid)}}, nil
}

func (c chain) top() layer        { return c.layers[0] }
func (c chain) bytes() int64      { return c.top().header.Bytes }
func (c chain) path(n int) string { return filepath.Join(c.dir, layerName(n)) }

// sealedBytes returns the disk usage of the layers below the top.
func (c chain) sealedBytes() (sum int64) {
	for _, l := range c.layers[1:] {
		sum += l.allocated
	}
	return sum
}

// image returns the backing file name and format of the base image.
func (c chain) image() (name string, format image.Format) {
	bottom := c.layers[len(c.layers)-1].header
	return bottom.Backing, image.Format(bottom.BackingFormat)
}

func (c chain) disk() vm.Disk {
	return vm.Disk{
		Path: c.path(c.top().number), Format: image.QCOW2, Bytes: c.bytes(),
		UsedBytes: c.top().allocated + c.sealedBytes(), Depth: len(c.layers),
	}
}

// prune deletes the unused layers, after syncing the top layer that no longer references them.
func (c chain) prune() error {
	if len(c.unused) == 0 {
		return nil
	}
	if err := fsutil.Sync(c.path(c.top().number)); err != nil {
		return fmt.Errorf("sync top disk layer: %w", err)
	}
	for _, n := range c.unused {
		if err := fsutil.Remove(c.path(n)); err != nil {
			return fmt.Errorf("remove unused disk layer %d: %w", n, err)
		}
	}
	if err := fsutil.Sync(c.dir); err != nil {
		return fmt.Errorf("sync VM directory: %w", err)
	}
	return nil
}
