package vms

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// manifestVersion must be incremented with any change that another server could misread.
	manifestVersion = 1
	// maxManifestJSON is several times what the largest valid VM needs.
	maxManifestJSON = 16 << 20
)

// manifest is the copy of a VM that the server keeps on the VM's host. It is written before the spec
// is applied, so a host never has a change that its manifest lacks.
type manifest struct {
	Version     int                        `json:"version"`
	Name        string                     `json:"name"`
	UID         string                     `json:"uid"`
	Labels      map[string]string          `json:"labels,omitempty"`
	Annotations map[string]string          `json:"annotations,omitempty"`
	Spec        atlasv1.VirtualMachineSpec `json:"spec"`
	Mesh        netip.Prefix               `json:"mesh"`
	MeshIPv4    netip.Addr                 `json:"meshIPv4"`
	PublicIPv4  netip.Addr                 `json:"publicIPv4"`
	// Generation makes a change leave a trace even if it is reverted before the host receives it.
	Generation int64 `json:"generation,omitempty"`
	// The IDs make each restore and migration leave a trace, so that an older database does not repeat it.
	LastRestoreID         string                `json:"lastRestoreID,omitempty"`
	LastMigrationID       string                `json:"lastMigrationID,omitempty"`
	InheritedNetwork      atlasv1.RoutedNetwork `json:"inheritedNetwork,omitzero"`
	ReservedAddressLabels map[string]string     `json:"reservedAddressLabels,omitempty"`
	// These hold what the server has chosen for the spec's devices.
	Hardware      atlasv1.Hardware    `json:"hardware,omitzero"`
	NICs          []atlasv1.NICStatus `json:"nics,omitempty"`
	ReleasingNICs []atlasv1.NICStatus `json:"releasingNICs,omitempty"`
}

func manifestOf(vm *atlas.VM, mesh netip.Prefix) *manifest {
	return &manifest{
		Version: manifestVersion, Name: vm.Name, UID: vm.UID, Labels: vm.Labels, Annotations: vm.Annotations, Spec: vm.Spec,
		Mesh: mesh, MeshIPv4: vm.Status.MeshIPv4, PublicIPv4: vm.Status.PublicIPv4, Generation: vm.Generation,
		LastRestoreID: vm.Status.LastRestoreID, LastMigrationID: vm.Status.LastMigrationID, InheritedNetwork: vm.Status.InheritedNetwork,
		Hardware: vm.Status.Hardware, NICs: atlas.NICIdentities(vm), ReleasingNICs: vm.Status.ReleasingNICs,
	}
}

// digest identifies the parts of m that can change. It omits the user data, because the view role can
// read the digest and could test guesses against it.
func (m *manifest) digest() string {
	public := *m
	public.Spec.UserData, public.Spec.UserDataBase64 = "", ""
	data, _ := json.Marshal(public) // plain data, always encodable
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:16])
}

// gzipWriters holds idle writers. Each has about 1 MiB of buffers, a thousand times the size of a usual manifest.
var gzipWriters = sync.Pool{New: func() any { return gzip.NewWriter(nil) }}

// encode compresses m, so that the largest valid VM fits in [metalv1.MaxManifest].
func (m *manifest) encode() (string, error) {
	var compressed bytes.Buffer
	w := gzipWriters.Get().(*gzip.Writer)
	defer gzipWriters.Put(w)
	w.Reset(&compressed)
	if err := errors.Join(json.NewEncoder(w).Encode(m), w.Close()); err != nil {
		return "", fmt.Errorf("encode the manifest of VM %s: %w", m.Name, err)
	}
	return base64.StdEncoding.EncodeToString(compressed.Bytes()), nil
}

// decodeManifest returns nil unless data is a valid manifest of this version.
func decodeManifest(data string) *manifest {
	r, err := gzip.NewReader(base64.NewDecoder(base64.StdEncoding, strings.NewReader(data)))
	if err != nil {
		return nil
	}
	var m manifest
	err = json.NewDecoder(io.LimitReader(r, maxManifestJSON)).Decode(&m)
	if err != nil || m.Version != manifestVersion || len(validateSpec(&m.Spec)) > 0 || !m.hasValidDevices() {
		return nil
	}
	m.ReleasingNICs = slices.DeleteFunc(m.ReleasingNICs[:min(len(m.ReleasingNICs), maxReleasingNICs)], func(nic atlasv1.NICStatus) bool {
		return canonicalMAC(nic.MAC) == "" || len(validation.IsDNS1123Label(nic.Network)) > 0 || nic.Addresses != nil
	})
	return &m
}

// publish sends the host the VM's manifest, unless it has it already. The caller has verified that
// the host's own is not newer, and clears Pending once the host has accepted the spec too.
func (r *run) publish(ctx context.Context, seen *metalv1.VM, hostLacksSpec bool) error {
	m, status := manifestOf(r.vm, r.cfg.Mesh), &r.vm.Status.Manifest
	status.Restored = false
	if digest := m.digest(); digest != status.Digest {
		// Following the clock keeps two databases with a common past from using the same number.
		*status = atlasv1.ManifestStatus{Sequence: max(status.Sequence+1, time.Now().UnixMilli()), Digest: digest}
	}
	if seen.ManifestSequence == status.Sequence {
		return nil
	}
	// A first manifest that describes the VM as it is holds no change, so tracking it would only cost a write.
	status.Pending = seen.ManifestSequence > 0 || hostLacksSpec
	// The number must be durable first. Only then does a higher one on the host prove a lost write.
	if err := r.save(ctx); err != nil {
		return err
	}
	// A manifest lays no claim to an address that the VM is waiting for.
	err := r.cfg.Store.View(ctx, func(view store.Reader) error {
		held, err := addresses.SourceOf(view, r.vm, m.PublicIPv4)
		held.Request(&m.Spec.Network)
		return err
	})
	if err != nil {
		return err
	}
	if name := m.Spec.Network.ReservedAddress; name != "" {
		reserved, err := atlas.Load(ctx, r.cfg.Store, atlas.ReservedAddresses, name)
		if err != nil {
			return fmt.Errorf("get reserved address %q: %w", name, err)
		}
		if reserved != nil {
			m.ReservedAddressLabels = reserved.Labels
		}
	}
	data, err := m.encode()
	if err != nil {
		return err
	}
	_, err = fromHost(r.client.SetManifest(ctx, r.id, metalv1.Manifest{Sequence: status.Sequence, Data: data}))
	return err
}

// keepIdentity overwrites the user data of m, and the parts that tie vm to its host and network.
// They cannot change, but another server may have chosen others when it adopted the VM.
func (m *manifest) keepIdentity(vm *atlas.VM) {
	m.Spec.UserData = vm.Spec.UserData
	m.Spec.UserDataBase64 = vm.Spec.UserDataBase64
	m.Spec.Network.Name = vm.Spec.Network.Name
	if atlas.PoolName(m.Spec.StoragePool) == atlas.PoolName(vm.Spec.StoragePool) {
		m.Spec.StoragePool = vm.Spec.StoragePool // the default has two spellings
	}
	delete(m.Annotations, atlasv1.AnnotationID)
	if id := vm.Annotations[atlasv1.AnnotationID]; id != "" {
		m.Annotations = labels.Merge(m.Annotations, labels.Set{atlasv1.AnnotationID: id})
	}
}

// toVM returns the VM that m describes, with nothing but its network and devices in the status.
func (m *manifest) toVM() *atlas.VM {
	return &atlas.VM{
		Name: m.Name, UID: m.UID, Labels: m.Labels, Annotations: m.Annotations, Finalizers: []string{atlasv1.Finalizer},
		Spec: m.Spec,
		Status: atlasv1.VirtualMachineStatus{
			MeshIPv4: m.MeshIPv4, PublicIPv4: m.PublicIPv4, InheritedNetwork: m.InheritedNetwork, Hardware: m.Hardware, NICs: slices.Clone(m.NICs),
			ReleasingNICs: m.ReleasingNICs,
		},
	}
}
