package shared

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/vm"
)

// KeyRecords is the store type of keys. A record's name is the pool and the namespace, joined by a dot.
var KeyRecords = store.Type[metalv1.StorageKeySpec, struct{}]{Kind: store.Kind{Name: "storage-key", Version: 1}}

func keyName(pool, namespace string) string { return pool + "." + namespace }

// errNoKey wraps vm.ErrStorageUnavailable.
var errNoKey = fmt.Errorf("%w: the host has no key", vm.ErrStorageUnavailable)

// client returns the client of a namespace, or errNoKey.
func (d *Disks) client(ctx context.Context, pool, namespace string) (client ceph.Client, err error) {
	err = d.Store.View(ctx, func(v store.Reader) error {
		key, err := KeyRecords.Get(v, keyName(pool, namespace))
		if errors.Is(err, store.ErrNotFound) {
			return &vm.RejectedError{Err: errNoKey, Message: "waiting for the server to send a key of storage pool " + pool}
		}
		if err != nil {
			return fmt.Errorf("read the key of %s: %w", namespace, err)
		}
		client = ceph.Client{Monitors: key.Spec.Monitors, Pool: key.Spec.Pool, User: key.Spec.User, Key: key.Spec.Secret}
		return nil
	})
	return client, err
}

func validateKey(pool, namespace string, spec metalv1.StorageKeySpec) field.ErrorList {
	errs := vm.ValidateID(pool, field.NewPath("storage_pool"))
	check := func(valid bool, name, detail string) {
		if !valid {
			errs = append(errs, field.Invalid(field.NewPath(name), field.OmitValueType{}, detail))
		}
	}
	const nameRule = "must consist of letters, digits, '_', '.' and '-'"
	badMonitor := slices.ContainsFunc(spec.Monitors, func(address string) bool { return !ceph.ValidMonitor(address) })
	check(ceph.ValidName(namespace) && strings.HasPrefix(namespace, metalv1.NamespacePrefix), "namespace", "must be that of a disk or an image")
	check(len(spec.Monitors) > 0 && !badMonitor, "monitors", "must list addresses of the form IP:PORT")
	check(ceph.ValidName(spec.Pool), "pool", nameRule)
	check(ceph.ValidName(spec.User), "user", nameRule)
	check(ceph.ValidKey(spec.Secret), "secret", "must be a CephX key")
	return errs
}

// PutKey stores or replaces a key. Open disks switch to it at their next check. It returns *vm.InvalidError or a store error.
func (d *Disks) PutKey(ctx context.Context, pool, namespace string, spec metalv1.StorageKeySpec) error {
	if errs := validateKey(pool, namespace, spec); len(errs) > 0 {
		return &vm.InvalidError{Errors: errs}
	}
	name := keyName(pool, namespace)
	return d.Store.Update(ctx, func(tx store.Tx) error {
		key, err := KeyRecords.Get(tx, name)
		if errors.Is(err, store.ErrNotFound) {
			return KeyRecords.Create(tx, &store.Resource[metalv1.StorageKeySpec, struct{}]{Name: name, Spec: spec})
		}
		if err != nil {
			return fmt.Errorf("read the key of %s: %w", namespace, err)
		}
		key.Spec = spec
		return KeyRecords.Update(tx, key)
	})
}

// DeleteKey removes a key, if it exists. It returns vm.ErrConflict if the key is in use.
func (d *Disks) DeleteKey(ctx context.Context, pool, namespace string) error {
	return d.Store.Update(headroom.Allow(ctx), func(tx store.Tx) error {
		switch used, err := inUse(tx, pool, namespace); {
		case err != nil:
			return err
		case used:
			return conflictf("the key is in use; delete its virtual machine or volume first")
		}
		if _, err := tx.Delete(KeyRecords.Kind.Name, keyName(pool, namespace), 0); !errors.Is(err, store.ErrNotFound) {
			return err
		}
		return nil
	})
}

// inUse reports whether the host has the VM or the volume of a namespace.
func inUse(v store.Reader, pool, namespace string) (bool, error) {
	if id, isVM := strings.CutPrefix(namespace, metalv1.VMNamespacePrefix); isVM {
		r, err := vm.Get(v, id)
		if errors.Is(err, vm.ErrNotFound) {
			return false, nil
		}
		return err == nil && (r.Spec.StoragePool == pool || r.Spec.DiskMove.StoragePool == pool), err
	}
	if id, isVolume := strings.CutPrefix(namespace, metalv1.VolumeNamespacePrefix); isVolume {
		r, err := vm.GetVolume(v, id)
		if errors.Is(err, vm.ErrVolumeNotFound) {
			return false, nil
		}
		return err == nil && (r.Spec.StoragePool == pool || r.Spec.TargetStoragePool == pool), err
	}
	return false, nil
}

// ListKeys returns the keys of a pool without their secrets, and the address from which the host reaches monitor,
// unless monitor is empty. It returns *vm.InvalidError or a store error.
func (d *Disks) ListKeys(ctx context.Context, pool, monitor string) (*metalv1.StorageKeyList, error) {
	errs := vm.ValidateID(pool, field.NewPath("storage_pool"))
	if monitor != "" && !ceph.ValidMonitor(monitor) {
		errs = append(errs, field.Invalid(field.NewPath("monitor"), field.OmitValueType{}, "must have the form IP:PORT"))
	}
	if len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	list := &metalv1.StorageKeyList{Keys: []metalv1.StorageKey{}, Address: ceph.SourceAddress(monitor)}
	if err := d.checkHost(ctx); err != nil {
		list.Fault = err.Error()
	}
	openFrom, err := d.openFrom(ctx, pool)
	if err != nil {
		return nil, err
	}
	prefix := keyName(pool, "")
	err = d.Store.View(ctx, func(v store.Reader) error {
		records, _, err := KeyRecords.List(v, store.Query{Prefix: prefix})
		if err != nil {
			return fmt.Errorf("list keys: %w", err)
		}
		for _, r := range records {
			key := metalv1.StorageKey{
				Namespace: strings.TrimPrefix(r.Name, prefix), Monitors: r.Spec.Monitors, Pool: r.Spec.Pool,
				User: r.Spec.User, Digest: ceph.KeyDigest(r.Spec.Secret),
			}
			key.OpenFrom = openFrom[key.Namespace]
			if key.InUse, err = inUse(v, pool, key.Namespace); err != nil {
				return err
			}
			list.Keys = append(list.Keys, key)
		}
		return nil
	})
	return list, err
}

// openFrom returns the addresses of the running daemons of a pool, by namespace. It omits a daemon that has died, so that
// the server evicts it if its address is no longer the host's.
func (d *Disks) openFrom(ctx context.Context, pool string) (map[string][]netip.Addr, error) {
	entries, err := os.ReadDir(d.root())
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("list the open shared disks: %w", err)
	}
	addresses := map[string][]netip.Addr{}
	for _, e := range entries {
		dir := filepath.Join(d.root(), e.Name())
		state, err := readState(dir)
		if err != nil {
			return nil, err
		}
		if state.Pool != pool || !state.Address.IsValid() {
			continue
		}
		runs, err := d.Daemons.HasStorageDaemon(ctx, dir)
		if err != nil {
			return nil, fmt.Errorf("find the storage daemon of %s: %w", describe(state.Name), err)
		}
		if runs {
			addresses[state.Image.Namespace] = append(addresses[state.Image.Namespace], state.Address)
		}
	}
	return addresses, nil
}

// checkHost is like [CheckHost], but remembers a success.
func (d *Disks) checkHost(ctx context.Context) error {
	d.mu.Lock()
	installed := d.installed
	d.mu.Unlock()
	if installed {
		return nil
	}
	err := CheckHost(ctx, d.BaseDir)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.installed = err == nil
	return err
}

// maxBaseDirBytes leaves room for the sockets of a disk. QEMU and Ceph open them by a path of up to 107 bytes.
const maxBaseDirBytes = 107 - len("/shared/65000-255/"+adminSocket)

// CheckHost returns why a host with the given base directory cannot use shared disks, or nil.
func CheckHost(ctx context.Context, baseDir string) error {
	if len(baseDir) > maxBaseDirBytes || strings.ContainsAny(baseDir, "\"\\$\n") {
		return fmt.Errorf(`the base directory must have at most %d bytes, and none of the characters "\$`, maxBaseDirBytes)
	}
	if _, err := exec.LookPath("rbd"); err != nil {
		return ceph.ErrNotInstalled
	}
	if _, err := exec.LookPath(qemu.StorageDaemonBinary); err != nil {
		return fmt.Errorf("%s is not installed", qemu.StorageDaemonBinary)
	}
	// This lists the options of the driver, which QEMU loads on demand.
	options, _ := exec.CommandContext(ctx, "qemu-img", "create", "-f", "rbd", "-o", "help").Output() // a failure prints none
	if !bytes.Contains(options, []byte("size=")) {
		return errors.New("QEMU has no RBD driver; install the package qemu-block-extra")
	}
	return nil
}
