//go:build integration

package storage_test

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

const modelMiB = 4

// contents has the first byte of each MiB of the boot disk and the volume.
type contents [2][modelMiB]byte

// model is the VM "a" with the volume "data", and what its disks should hold.
type model struct {
	*fixture
	record  *vm.Record
	present contents
	points  map[string]contents
}

func newModel(fx *fixture) *model {
	m := &model{fixture: fx, present: contents{{0xb5, 0xb5}}, points: map[string]contents{}}
	m.record, _ = plainVM(fx.t.Context(), "a")
	data := vm.Attachment{ID: "data", Name: "data", LUN: 1, SizeMiB: modelMiB}
	m.record.Spec.DiskMiB = modelMiB
	m.record.Spec.Volumes = []metalv1.VolumeAttachment{data.VolumeAttachment}
	m.record.Spec.Attachments = []vm.Attachment{data}
	m.record.Status.Checkpoint.VolumeMiB = map[string]int64{"data": modelMiB}
	m.useHost(fx)
	m.must(m.volumes().Create("data", modelMiB))
	return m
}

func (m *model) useHost(fx *fixture) {
	m.fixture = fx
	m.disks.Load = func(context.Context, string) (*vm.Record, error) { return m.record, nil }
	m.disks.Logger = slog.New(slog.NewTextHandler(m.t.Output(), nil))
	m.disks.MaxDepth = 4
	m.must(m.volumes().Reserve(m.t.Context(), "data", modelMiB*mib))
}

func (m *model) volumes() storage.Volumes {
	return storage.Volumes{BaseDir: m.base, GID: m.disks.GID, Pool: m.pool}
}

func (m *model) must(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *model) filesAt(point string) storage.Files {
	m.t.Helper()
	files, err := m.disks.Files(m.record, point)
	m.must(err)
	return files
}

func (m *model) capture(id string) {
	m.t.Helper()
	p, err := m.disks.Capture(m.t.Context(), m.record, func(seal func() error) error { return seal() })
	m.must(err)
	p.ID = id
	m.record.Spec.RestorePoints = append(m.record.Spec.RestorePoints, p)
	m.points[id] = m.present
}

func (m *model) release(i int) {
	spec := &m.record.Spec
	spec.ReleasedLayers = 1 << 20
	delete(m.points, spec.RestorePoints[i].ID)
	spec.RestorePoints = slices.Delete(spec.RestorePoints, i, i+1)
}

// restore rolls back to point or, if that is empty, uploads disks that start with pattern.
func (m *model) restore(point string, pattern byte) {
	ctx := m.t.Context()
	m.record.Spec.Restore.Disks = []metalv1.DiskSize{{Name: metalv1.BootDiskName}, {Name: "data"}}
	m.must(m.disks.PrepareRestore(ctx, m.record, metalv1.RestoreSpec{RestorePoint: point}))
	m.present = m.points[point]
	if point == "" {
		m.present = contents{{pattern}, {pattern}}
		extents := func(yield func(extent.Extent, error) bool) {
			yield(extent.Extent{Length: extent.BlockSize, Data: bytes.Repeat([]byte{pattern}, extent.BlockSize)}, nil)
		}
		for _, disk := range m.record.Spec.Restore.Disks {
			m.must(m.disks.Upload(ctx, m.record, disk.Name, extents, func(keep func() error) error { return keep() }))
		}
	}
	for range 2 {
		m.must(m.disks.Restore(ctx, m.record))
	}
}

// migrate moves the files to a new host. A live migration moves the top layers last, in place of the mirrors.
func (m *model) migrate(live bool) {
	ctx := m.t.Context()
	layers, others, err := m.disks.Export(ctx, "a", true)
	if !live && err == nil {
		layers, others, err = m.disks.Export(ctx, "a", false)
	}
	m.must(err)
	tops := m.filesAt("").Disks
	m.useHost(newFixture(m.t))
	dir, err := m.disks.Stage(ctx, "a", modelMiB*mib)
	m.must(err)
	for _, path := range slices.Concat(layers, others) {
		m.must(os.Rename(path, filepath.Join(dir, filepath.Base(path))))
	}
	m.must(m.disks.Install(ctx, m.record, m.image, live))
	if !live {
		return
	}
	for i, target := range m.filesAt("").Disks {
		source, err := qcow2.Read(tops[i].Path)
		m.must(err)
		if header, _ := qcow2.Read(target.Path); header.Backing != source.Backing {
			m.t.Fatalf("a layer on %q would be mirrored to one on %q", source.Backing, header.Backing)
		}
		m.must(os.Rename(tops[i].Path, target.Path))
	}
}

// merge waits until no disk has more than limit layers.
func (m *model) merge(limit int) {
	m.t.Helper()
	wait.Until(m.t, "the layers are merged", func() ([]string, bool) {
		m.disks.Flatten(m.t.Context())
		boot, _ := filepath.Glob(filepath.Join(m.base, "vms", "a", "disk.*"))
		volume, _ := filepath.Glob(filepath.Join(m.volumes().Dir(), "*"))
		return slices.Concat(boot, volume), max(len(boot), len(volume)) <= limit
	})
}

// read returns the content of both disks.
func (m *model) read(point string) (disks [2][]byte) {
	m.t.Helper()
	files := m.filesAt(point)
	for i, disk := range files.Disks {
		disks[i] = make([]byte, disk.Bytes)
		for e, err := range qcow2.Extents(m.t.Context(), files.Owner, disk.Path, disk.Bytes) {
			m.must(err)
			copy(disks[i][e.Offset:], e.Data)
		}
	}
	return disks
}

func (m *model) check(point string, want contents) {
	m.t.Helper()
	var got contents
	for i, disk := range m.read(point) {
		for j := range got[i] {
			got[i][j] = disk[j*mib]
		}
	}
	if got != want {
		m.t.Fatalf("the disks at %q hold %v, want %v", point, got, want)
	}
}

func TestRestorePointsKeepTheirContent(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	m := newModel(newFixture(t))
	m.ensure("a", modelMiB*mib)
	m.record.Spec.ReleasedLayers = 1 << 20
	for step := range byte(60) {
		disk, at := random.IntN(2), random.Int64N(modelMiB)
		m.write(m.filesAt("").Disks[disk].Path, at*mib, step)
		m.present[disk][at] = step
		points := m.record.Spec.RestorePoints
		switch choice := random.IntN(10); {
		case choice < 3 || len(points) == 0:
			m.capture(fmt.Sprint(step))
		case choice < 5:
			i := random.IntN(len(points))
			m.check(points[i].ID, m.points[points[i].ID])
			m.release(i)
		case choice < 7:
			m.restore(points[random.IntN(len(points))].ID, 0)
		case choice < 8:
			m.restore("", step+1)
		default:
			m.migrate(choice == 8)
		}
		m.merge(2*len(m.points) + 1) // the next step interrupts any further merge
		m.check("", m.present)
	}
	for len(m.points) > 0 {
		id := m.record.Spec.RestorePoints[0].ID
		m.check(id, m.points[id])
		m.release(0)
		m.merge(2*len(m.points) + 1)
	}
	m.check("", m.present)
	if used := m.pool.Used(); used != 2*modelMiB*mib {
		t.Errorf("%d bytes remain reserved", used)
	}
}

func TestRestoreReplacesDamagedDisks(t *testing.T) {
	m := newModel(newFixture(t))
	m.ensure("a", modelMiB*mib)
	disks := m.filesAt("").Disks
	m.must(os.Truncate(disks[0].Path, 0))
	m.must(os.Remove(disks[1].Path))
	m.restore("", 7)
	m.merge(1)
	m.check("", m.present)
}

func TestGuestNeverWritesToARestorePoint(t *testing.T) {
	m := newModel(newFixture(t))
	m.ensure("a", modelMiB*mib)
	m.capture("p")
	m.must(os.Remove(m.filesAt("").Disks[1].Path))
	if _, err := m.disks.Ensure(t.Context(), "a", uid, m.image, modelMiB*mib); err == nil {
		t.Fatal("the guest would start without the top layer of its volume")
	}
	m.restore("p", 0)
	m.ensure("a", modelMiB*mib)
}

func TestMergeNeedsAReservation(t *testing.T) {
	m := newModel(newFixture(t))
	m.write(m.ensure("a", modelMiB*mib).Path, 0, 1)
	m.capture("old")
	m.capture("new")
	m.release(0)
	m.totalMiB = m.pool.Used() / mib
	m.disks.Flatten(t.Context())
	if got := m.disks.BlockedMerges(); !slices.Equal(got, []string{"a"}) {
		t.Errorf("blocked merges on a full host = %v", got)
	}
	m.release(0) // the active layers have room for all data
	m.merge(1)
	if got := m.disks.BlockedMerges(); len(got) > 0 || m.pool.Used() != 2*modelMiB*mib {
		t.Errorf("blocked merges = %v, with %d bytes reserved", got, m.pool.Used())
	}
}
