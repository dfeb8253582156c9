package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// A disk moves between hosts as the files of its chain. Their backing file names are relative and
// the same on every host, so they need no conversion.

// stagingDir, in the VM's directory, receives the files.
const stagingDir = "incoming"

// Export returns the paths of a disk's layers, bottom first, and of the VM's other files. With
// seal, it first redirects writes to a new overlay, which it omits. The caller must hold the VM's
// lock, and prevent flattening for as long as it uses the layers.
func (d *Disks) Export(ctx context.Context, id string, seal bool) (layers, others []string, err error) {
	var c chain
	if seal {
		c, err = d.seal(ctx, id)
		if errors.Is(err, errTooDeep) {
			c.layers = c.layers[1:] // the top layer stays in use, and is sent last
			err = nil
		}
	} else {
		d.interrupt(id)
		c, err = readChain(d.dir(id))
	}
	if err != nil {
		return nil, nil, err
	}
	for _, l := range slices.Backward(c.layers) {
		layers = append(layers, c.path(l.number))
	}
	vars := filepath.Join(d.dir(id), vm.FirmwareVarsFile)
	if _, err := os.Stat(vars); !errors.Is(err, os.ErrNotExist) {
		return layers, []string{vars}, fsutil.StripPath(err)
	}
	return layers, nil, nil
}

// Stage reserves bytes for an arriving disk, and returns the directory that receives its files.
// Remove deletes that directory too.
func (d *Disks) Stage(ctx context.Context, id string, bytes int64) (dir string, err error) {
	if !idPattern.MatchString(id) {
		return "", fmt.Errorf("invalid VM ID %q", id)
	}
	if err := d.Pool.Reserve(ctx, DiskKey(id), bytes); err != nil {
		return "", err
	}
	if err := fsutil.EnsureDir(d.dir(id), 0o710, d.GID); err != nil {
		return "", fmt.Errorf("create VM directory: %w", err)
	}
	dir = filepath.Join(d.dir(id), stagingDir)
	return dir, fsutil.EnsureDir(dir, 0o700, d.GID)
}

// Install turns the staged files into the VM's disk. With overlay, it adds an empty top layer. It
// can be repeated after an interruption. It returns image.ErrIntegrity if the layers do not form a
// chain on base of at most the given size.
func (d *Disks) Install(ctx context.Context, id string, uid int, base image.Files, bytes int64, overlay bool) error {
	staging := filepath.Join(d.dir(id), stagingDir)
	entries, err := os.ReadDir(staging)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("list received files: %w", fsutil.StripPath(err))
	}
	for _, e := range entries {
		if _, isLayer := layerNumber(e.Name()); !isLayer && e.Name() != vm.FirmwareVarsFile {
			continue
		}
		if err := d.installFile(id, e.Name(), uid); err != nil {
			return fmt.Errorf("install received %s: %w", e.Name(), fsutil.StripPath(err))
		}
	}
	if err := errors.Join(fsutil.StripPath(os.RemoveAll(staging)), fsutil.Sync(d.dir(id))); err != nil {
		return fmt.Errorf("remove staging directory: %w", err)
	}
	c, err := readChain(d.dir(id))
	if err == nil {
		err = d.checkReceived(c, base, bytes)
	}
	if err != nil {
		return fmt.Errorf("%w: the disk from the source is unusable: %w", image.ErrIntegrity, err)
	}
	if err := d.Pool.Reserve(ctx, DiskKey(id), bytes+c.sealedBytes()); err != nil || !overlay {
		return err
	}
	return d.extend(ctx, id, c)
}

func (d *Disks) installFile(id, name string, uid int) error {
	f, err := os.Open(filepath.Join(d.dir(id), stagingDir, name))
	if err != nil {
		return err
	}
	defer f.Close()
	if err := fsutil.Chown(f, uid, d.GID); err != nil {
		return err
	}
	return os.Rename(f.Name(), filepath.Join(d.dir(id), name))
}

// checkReceived rejects a chain that would make QEMU open any file but its own layers and image.
// The headers are untrusted: they come from another host, where a guest may have compromised QEMU.
func (d *Disks) checkReceived(c chain, base image.Files, bytes int64) error {
	path, _, err := d.imagePath(c)
	if _, format := c.image(); err != nil || path != base.RootFS || format != base.Format {
		return errors.New("it is not based on the virtual machine's image")
	}
	for i, l := range c.layers {
		h := l.header
		isBottom := i == len(c.layers)-1
		wrongBacking := !isBottom && h.BackingFormat != string(image.QCOW2)
		if h.DataFile || h.Encrypted || h.Bytes > bytes || wrongBacking {
			return fmt.Errorf("layer %d: %w", l.number, qcow2.ErrFormat)
		}
	}
	return nil
}
