package server_test

import (
	"path/filepath"
	"slices"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

// withSnapshots gives s the tenant prod with the scheduled snapshots old and new, and the VM web on the
// host h1 with the snapshot before.
func withSnapshots(t *testing.T, s *servertest.Server) *estate {
	e := &estate{T: t, server: s}
	var tenant, web meta.Object
	e.decode(e.do(201, "POST", "tenants", `{"metadata":{"name":"prod"},"spec":{"kubernetesVersion":"1.35.0"}}`), &tenant)
	servertest.Put(t, s, atlas.Images, "debian", func(*atlas.Image) {})
	servertest.Put(t, s, atlas.Hosts, "h1", func(*atlas.Host) {})
	e.decode(e.do(201, "POST", "virtual-machines", `{"metadata":{"name":"web"},"spec":{"image":"debian"}}`), &web)
	servertest.Put(t, s, atlas.VMs, "web", func(vm *atlas.VM) {
		vm.Status.Host = "h1"
		vm.Status.ID = "web"
		atlas.Reserve(vm, "h1", vm.Spec.Resources)
	})
	prod := &cloud.Tenant{Name: "prod", UID: tenant.Metadata.UID}
	for hour, name := range []string{"old", "new"} {
		servertest.Put(t, s, cloud.EtcdSnapshots, "prod/"+name, func(s *cloud.EtcdSnapshot) {
			*s = *cloud.NewEtcdSnapshot(prod, name, cloudv1.TriggerScheduled, time.Date(2000, 1, 1, hour, 0, 0, 0, time.UTC))
			s.Status.Phase = cloudv1.SnapshotReady
		})
	}
	servertest.Put(t, s, atlas.Snapshots, "before", func(s *atlas.Snapshot) {
		s.Spec.VirtualMachine = "web"
		s.Status.VirtualMachineUID = web.Metadata.UID
	})
	return e
}

// previews checks the consequences that a dry run of a patch to the spec lists.
func (e *estate) previews(path, spec string, want ...string) {
	e.Helper()
	var preview meta.Object
	e.decode(e.do(200, "PATCH", path+"?dryRun=true", `{"spec":`+spec+`}`), &preview)
	var got []string
	for _, c := range preview.DryRun.Consequences {
		got = append(got, string(c.Effect)+" "+c.Object())
	}
	if !slices.Equal(got, want) {
		e.Errorf("%s with %s: got %q, want %q", path, spec, got, want)
	}
}

func TestPreviewsNameRebootsAndPrunedSnapshots(t *testing.T) {
	t.Parallel()
	e := withSnapshots(t, servertest.New(t))
	e.previews("virtual-machines/web", `{"restarts":1}`, "reboot VirtualMachine web")
	e.previews("virtual-machines/web", `{"power":"stopped"}`, "stop VirtualMachine web")
	var deletion meta.Object
	e.decode(e.do(200, "DELETE", "virtual-machines/web?dryRun=true", ""), &deletion)
	if lost := deletion.DryRun.Consequences; len(lost) != 2 || lost[1].Object() != "VMSnapshot before" {
		t.Errorf("deleting the VM loses %v, want its snapshot too", lost)
	}
	e.previews("tenants/prod", `{"etcdSnapshots":{"retain":1}}`, "delete EtcdSnapshot prod/old")
	e.previews("hosts/h1", `{"unschedulable":true}`)
	e.previews("hosts/h1", `{"drain":true}`)
	e.previews("hosts/h1", `{"drain":true,"allowReboot":true}`, "reboot VirtualMachine web")
}

func TestRestoreExemptsSnapshotsFromRetention(t *testing.T) {
	t.Parallel()
	dir, file := server.DataDir(t.TempDir()), filepath.Join(t.TempDir(), "backup")
	withSnapshots(t, startOn(t, dir))
	if _, err := server.Backup(t.Context(), server.Storage{Data: dir}, file, "", "test"); err != nil {
		t.Fatal(err)
	}
	restored := server.DataDir(t.TempDir())
	if _, err := server.Restore(t.Context(), server.Storage{Data: restored}, file, ""); err != nil {
		t.Fatal(err)
	}
	e := &estate{T: t, server: startOn(t, restored)}
	e.previews("tenants/prod", `{"etcdSnapshots":{"retain":1}}`)
}

func TestMachineOfTenantIsNotCopied(t *testing.T) {
	t.Parallel()
	e := withSnapshots(t, servertest.New(t))
	servertest.Put(t, e.server, atlas.VMs, "web", func(vm *atlas.VM) { vm.Labels = map[string]string{cloudv1.LabelTenant: "prod"} })
	for _, plural := range []string{"virtual-machines", "images"} {
		e.do(409, "POST", plural, `{"metadata":{"name":"copy"},"spec":{"snapshot":"before"}}`)
	}
}
