package storage

import (
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/join"
	providertest "freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim/kubeapi"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

// simulation runs in virtual time, against an API that accepts any object.
type simulation struct {
	*fixture
	etcd *kubeapi.Store
	stop func()
}

func simulate(t *testing.T, test func(*testing.T, *simulation)) {
	bubble.Test(t, func(t *testing.T) {
		kubernetes := providertest.Simulated()
		s := &simulation{fixture: newFixture(t, kubernetes), etcd: kubernetes.Store}
		s.api.Patch("/api/v1/nodes/prod-1/status", `{status: {conditions: [{type: Ready, status: "True"}]}}`)
		s.stop = s.Start(New(s.config))
		test(t, s)
	})
}

func (s *simulation) request(name, size, more string) {
	s.api.Create(claimPath, `{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: %s, annotations: {%s: %s}},
 spec: {storageClassName: freehold, resources: {requests: {storage: %q}}, %s}}`, name, annotationProvisioner, cloudv1.CSIDriver, size, more)
}

func (s *simulation) bound(claim string) *corev1.PersistentVolume {
	s.request(claim, "1Gi", "")
	pv := s.provisioned(claim)
	s.api.Patch(claimPath+claim, "{spec: {volumeName: %s}}", pv.Name)
	s.api.Patch(claimPath+claim+"/status", "{status: {phase: Bound, capacity: {storage: 1Gi}}}")
	return pv
}

func (s *simulation) release(pv *corev1.PersistentVolume) {
	s.api.Delete(claimPath + pv.Spec.ClaimRef.Name)
	s.api.Patch(pvPath+pv.Name+"/status", "{status: {phase: Released}}")
}

// attach creates a VolumeAttachment with the name of the node.
func (s *simulation) attach(pv *corev1.PersistentVolume, node string) {
	s.api.Create(attachmentPath, `{apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {name: %s},
 spec: {nodeName: %[1]s, attacher: %s, source: {persistentVolumeName: %s}}}`, node, cloudv1.CSIDriver, pv.Name)
}

func (s *simulation) awaitAttached(node string, want bool) {
	s.t.Helper()
	providertest.Await(s.api, attachmentPath+node, func(a *storagev1.VolumeAttachment) bool { return a.Status.Attached == want })
}

func (s *simulation) restore(snapshot []byte) {
	s.stop()
	s.etcd.Restore(snapshot)
	s.Update(func(tx store.Tx) error { return join.MarkRestored(tx, s.tenant.UID, "restore") })
	s.stop = s.Start(New(s.config))
}

func settle() { <-time.After(strayGrace + patience) }

func TestRefusedClaims(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		s.setLimits(cloudv1.Limits{StorageMiB: new(int64(1536)), Volumes: new(int64(2))})
		s.bound("first")
		for _, c := range []struct{ name, size, more, want string }{
			{"large", "1Gi", "", "spec.limits.storageMiB"},
			{"overflow", "18446744073709551617", "", "at most"},
			{"negative", "-1Gi", "", "must be positive"},
			{"shared", "1Mi", "accessModes: [ReadWriteOnce, ReadWriteMany]", "one node at a time"},
			{"clone", "1Mi", "dataSource: {name: first}", "spec.dataSource"},
		} {
			s.request(c.name, c.size, c.more)
			s.api.AwaitEvent(c.name, c.want)
		}
		s.request("second", "1Mi", "")
		s.provisioned("second")
		s.request("third", "1Mi", "")
		s.api.AwaitEvent("third", "spec.limits.volumes")
		s.awaitCondition(cloudv1.ReasonNeedsAttention, "default/large")
		if n := len(atlastest.List(s.Region, atlas.Volumes)); n != 2 {
			t.Errorf("%d volumes exist", n)
		}
	})
}

func TestStorageClassSelectsPool(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		s.api.Patch(classPath+"freehold", "{parameters: {storagePool: ceph}}")
		s.request("data", "1Gi", "")
		s.api.AwaitEvent("data", "refused")
		s.awaitCondition(cloudv1.ReasonNeedsAttention, "spec.storagePool")
		s.Update(func(tx store.Tx) error {
			return atlas.StoragePools.Create(tx, &atlas.StoragePool{Name: "ceph", Spec: atlasv1.StoragePoolSpec{Driver: atlasv1.DriverCeph}})
		})
		if pool := s.volume(s.provisioned("data")).Spec.StoragePool; pool != "ceph" {
			t.Errorf("the volume is in the pool %q", pool)
		}
	})
}

func TestTenantsAreIsolated(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		victim := s.bound("data")
		thief := &simulation{fixture: &fixture{Env: s.Env, t: t, api: providertest.Serve(t, providertest.Simulated())}}
		s.AddTenant("thief", thief.api)
		thief.api.Create(classPath, "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: freehold}, provisioner: %s}", cloudv1.CSIDriver)
		pv := thief.bound("loot")
		thief.attach(pv, "prod-1")
		thief.api.AwaitEvent("loot", "not one of the tenant's VMs")

		thief.api.Patch(pvPath+pv.Name, "{spec: {csi: {volumeHandle: %s}}}", idOf(victim))
		thief.attach(pv, "thief-1")
		thief.api.Patch(claimPath+"loot", "{spec: {resources: {requests: {storage: 2Gi}}}}")
		thief.api.AwaitEvent("loot", "the tenant has no volume")
		settle()
		thief.release(pv)
		thief.awaitGone(pvPath + pv.Name)
		if v := s.volume(victim); v == nil || v.Deleting() || v.Spec.SizeMiB != 1024 || v.Status.State != atlasv1.VolumeUnallocated {
			t.Errorf("another tenant has changed the volume: %+v", v)
		}
	})
}

func TestRestoreErasesNoVolume(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		rescued, erased, ordinary := s.bound("rescued"), s.bound("erased"), s.bound("ordinary")
		cascaded := s.bound("cascaded")
		s.stop()
		s.release(rescued)
		snapshot := s.etcd.Snapshot()
		s.api.Patch(pvPath+rescued.Name, "{spec: {persistentVolumeReclaimPolicy: Retain}}")
		s.stop = s.Start(New(s.config))
		later := s.bound("later")
		s.release(erased)
		s.awaitVolume(erased, "is erased", isGone)

		s.restore(snapshot)
		settle()
		s.api.AwaitEvent(rescued.Name, "may have been canceled")
		s.awaitVolume(rescued, "is kept", isUnclaimed)
		s.awaitVolume(later, "is kept", isUnclaimed)
		s.awaitCondition(cloudv1.ReasonNeedsAttention, idOf(later))
		s.api.AwaitEvent("erased", "the tenant has no volume")
		s.awaitVolume(erased, "is not replaced by an empty one", isGone)
		s.release(cascaded)
		<-time.After(restoreGrace)
		s.awaitVolume(cascaded, "is kept", isUnclaimed)
		s.release(ordinary)
		s.awaitVolume(ordinary, "is erased", isGone)
		s.attach(erased, "prod-1")
		s.awaitCondition(cloudv1.ReasonFailing, "cannot use volume "+idOf(erased))
		s.release(erased)
		s.api.AwaitEvent(erased.Name, "nothing was erased")
	})
}

func TestRestoreDetachesNoMountedVolume(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		pv := s.bound("data")
		s.attach(pv, "prod-1")
		s.awaitAttached("prod-1", true)
		snapshot := s.etcd.Snapshot()
		s.api.Delete(attachmentPath + "prod-1")
		s.attach(pv, "prod-2")
		settle()
		s.awaitAttached("prod-2", true)

		s.restore(snapshot)
		s.awaitAttached("prod-1", false)
		s.api.Patch("/api/v1/nodes/prod-2/status", "{status: {volumesInUse: [kubernetes.io/csi/csi.freehold.dev^%s]}}", idOf(pv))
		settle()
		s.awaitCondition(cloudv1.ReasonFailing, "VM prod-2 still uses it")
		if holder := s.volume(pv).Status.VirtualMachine; holder != "prod-2" {
			t.Errorf("the mounted volume went to %q", holder)
		}
		s.api.Patch("/api/v1/nodes/prod-2/status", "{status: {volumesInUse: null}}")
		s.awaitCondition(cloudv1.ReasonFailing, "VM prod-2 has no ready Node")
		s.api.Patch("/api/v1/nodes/prod-2/status", `{status: {conditions: [{type: Ready, status: "True"}]}}`)
		s.awaitAttached("prod-1", true)
		s.awaitCondition("AsExpected", "")
	})
}

func TestVolumeOutlivesItsMachine(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		pv := s.bound("data")
		s.attach(pv, "prod-1")
		s.awaitAttached("prod-1", true)
		id := s.volume(pv).Status.ID
		s.Host("h1").WriteVolume(id, "records")
		s.Host("h1").SetDown(true)
		settle()
		s.awaitCondition(cloudv1.ReasonFailing, "h1")
		s.awaitAttached("prod-1", true)
		s.Host("h1").SetDown(false)

		// A successor on the other host takes the Node's name.
		_, err := s.config.VMs.Delete(t.Context(), s.Store, resource.Request{Name: "prod-1"})
		pathtest.Must(t, err)
		successor := atlastest.Get(s.Region, cloud.Machines, "prod-2").Spec
		atlastest.Edit(s.Region, cloud.Machines, "prod-1", func(m *cloud.Machine) { m.Spec = successor })
		s.awaitVolume(pv, "follows", func(v *atlas.Volume) bool { return v.Status.VirtualMachine == "prod-2" })
		s.awaitCondition("AsExpected", "")
		if data := s.Host("h2").ReadVolume(id); data != "records" {
			t.Errorf("the volume has %q", data)
		}
	})
}

func TestVolumeThatDoesNotFitLeavesTheVMAlone(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		s.request("data", "1Ti", "")
		s.attach(s.provisioned("data"), "prod-1")
		s.api.AwaitEvent("data", "insufficient disk space")
		if list := atlastest.Get(s.Region, atlas.VMs, "prod-1").Spec.Volumes; len(list) > 0 {
			t.Errorf("the VM cannot boot without %v", list)
		}
	})
}

func TestVMDoesNotWaitForVolumeOnDeadHost(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		pv := s.bound("data")
		s.attach(pv, "prod-1")
		s.awaitAttached("prod-1", true)
		s.api.Delete(attachmentPath + "prod-1")
		settle()
		s.Host("h1").SetDown(true)
		s.attach(pv, "prod-2")
		settle()
		if list := atlastest.Get(s.Region, atlas.VMs, "prod-2").Spec.Volumes; len(list) > 0 {
			t.Errorf("the VM cannot boot without %v", list)
		}
		s.Host("h1").SetDown(false)
		s.awaitAttached("prod-2", true)
	})
}

func TestVolumeDoesNotWaitForAbandonedVM(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		pv := s.bound("data")
		s.attach(pv, "prod-1")
		s.awaitAttached("prod-1", true)
		s.api.Delete(attachmentPath + "prod-1")
		settle()
		s.Host("h2").SetDown(true)
		s.attach(pv, "prod-2")
		settle()
		if list := atlastest.Get(s.Region, atlas.VMs, "prod-2").Spec.Volumes; len(list) != 1 {
			t.Fatalf("the VM on the dead host asks for %v", list)
		}

		// The forced removal of its machine leaves the VM until its host returns.
		atlastest.Edit(s.Region, atlas.VMs, "prod-2", func(vm *atlas.VM) { vm.Labels[atlasv1.LabelOwner] = "abandoned" })
		_, err := s.config.VMs.Delete(t.Context(), s.Store, resource.Request{Name: "prod-2"})
		pathtest.Must(t, err)
		s.api.Delete(attachmentPath + "prod-2")
		s.attach(pv, "prod-1")
		settle()
		s.awaitAttached("prod-1", true)
	})
}

func TestVolumesThatFitOnlyAloneLeaveTheVMBootable(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		s.request("first", "512Gi", "")
		s.request("second", "512Gi", "")
		nodes := map[string]*corev1.PersistentVolume{"prod-1": s.provisioned("first"), "prod-1.lan": s.provisioned("second")}
		s.stop()
		// Both have passed the check for space before either has reserved any.
		for node, pv := range nodes {
			s.attach(pv, node)
			atlastest.Edit(s.Region, atlas.VMs, "prod-1", func(vm *atlas.VM) {
				vm.Spec.Volumes = append(vm.Spec.Volumes, atlasv1.VolumeAttachment{Name: idOf(pv)})
			})
		}
		s.Start(New(s.config))
		settle()
		s.awaitCondition(cloudv1.ReasonFailing, "insufficient disk space")
		if list := atlastest.Get(s.Region, atlas.VMs, "prod-1").Spec.Volumes; len(list) != 1 {
			t.Errorf("the VM needs %v", list)
		}
	})
}

func TestStuckDetachFailsTheTenant(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		s.attach(s.bound("data"), "prod-1")
		s.awaitAttached("prod-1", true)
		s.Host("h1").SetDown(true)
		// The simulated API ignores finalizers.
		s.api.Patch(attachmentPath+"prod-1", `{metadata: {deletionTimestamp: "2000-01-01T00:00:00Z"}}`)
		settle()
		s.awaitCondition(cloudv1.ReasonFailing, "cannot release")
	})
}

func TestRestoreWithdrawsBlockedGrowth(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		pv := s.bound("data")
		s.attach(pv, "prod-1")
		s.awaitAttached("prod-1", true)
		snapshot := s.etcd.Snapshot()
		s.api.Patch(claimPath+"data", "{spec: {resources: {requests: {storage: 1Ti}}}}")
		s.api.AwaitEvent("data", "ResizeBlocked")
		s.awaitCondition(cloudv1.ReasonNeedsAttention, "host h1")
		if events := providertest.Get[corev1.EventList](s.api, "/api/v1/events").String(); strings.Contains(events, "host h1") {
			t.Errorf("an event has the message for the operator: %s", events)
		}
		s.restore(snapshot)
		s.awaitVolume(pv, "has its old size", func(v *atlas.Volume) bool { return v.Spec.SizeMiB == 1024 })
	})
}

func TestSharedVolumeDoesNotGrow(t *testing.T) {
	simulate(t, func(_ *testing.T, s *simulation) {
		s.api.Patch(pvPath+s.bound("alias").Name, "{spec: {csi: {volumeHandle: %s}}}", idOf(s.bound("data")))
		s.api.Patch(claimPath+"alias", "{spec: {resources: {requests: {storage: 2Gi}}}}")
		s.api.AwaitEvent("alias", "cannot grow while")
	})
}

func TestVolumeThatIsBoundAgainIsKept(t *testing.T) {
	simulate(t, func(_ *testing.T, s *simulation) {
		pv := s.bound("data")
		s.api.Patch(pvPath+pv.Name, "{spec: {persistentVolumeReclaimPolicy: Retain}}")
		s.release(pv)
		s.api.Patch(pvPath+pv.Name, "{spec: {persistentVolumeReclaimPolicy: Delete, claimRef: {uid: null}}}")
		settle()
		s.awaitVolume(pv, "is kept", isUnclaimed)
	})
}

func TestProtectedVolumeIsKept(t *testing.T) {
	simulate(t, func(_ *testing.T, s *simulation) {
		pv := s.bound("data")
		atlastest.Edit(s.Region, atlas.Volumes, idOf(pv), func(v *atlas.Volume) { v.Annotations[meta.AnnotationProtected] = "true" })
		s.release(pv)
		s.api.AwaitEvent(pv.Name, "is protected")
		s.awaitVolume(pv, "is kept", isUnclaimed)
	})
}

func TestDeletedTenantLeavesItsVolumes(t *testing.T) {
	simulate(t, func(t *testing.T, s *simulation) {
		pv := s.bound("data")
		guarded := volumes.Definition()
		Guard(guarded)
		deletion := resource.Request{Name: idOf(pv)}
		if _, err := guarded.Delete(t.Context(), s.Store, deletion); err == nil || !strings.Contains(err.Error(), "default/data") {
			t.Errorf("deleting a claimed volume: %v", err)
		}
		s.View(func(r store.Reader) error {
			list, err := guarded.Cascade(r, resource.Losses{{Kind: "Tenant", Name: "prod"}})
			if len(list) != 1 || list[0].Name != idOf(pv) || list[0].Effect.Destructive() {
				t.Errorf("consequences: %+v", list)
			}
			return err
		})
		s.stop()
		s.Update(func(tx store.Tx) error {
			_, err := tx.Delete(cloud.Tenants.Kind.Name, "prod", 0)
			return err
		})
		s.Start(New(s.config))
		summary := meta.Summary{Health: meta.HealthHealthy}
		guarded.Summarize(new(guarded.Render(s.awaitVolume(pv, "is kept", isUnclaimed))), &summary)
		if summary.Health != meta.HealthWarning {
			t.Errorf("summary: %+v", summary)
		}
		_, err := guarded.Delete(t.Context(), s.Store, deletion)
		pathtest.Must(t, err)
	})
}
