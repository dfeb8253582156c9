//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

func TestRestoreWipesSurvivors(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.snapshottedProd(3, 1)
		machines[0].BlankDisk()
		machines[1].PowerOff()
		r.requestRestore(false)
		r.untilRestore(cloudv1.RestorePreparing, "is unreachable")
		if machines[2].State().Resets != 0 {
			r.Error("the survivor was wiped while another member could still return")
		}
		r.forceDelete(r.snapshot("prod").At("cp-1"))
		r.untilRestored(3)
	})
}

func TestRestoreKeepsUserVolumes(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machine := r.snapshottedProd(1, 0)[0]
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "data", Patch: "{apiVersion: v1alpha1, kind: UserVolumeConfig, name: data, " +
				"provisioning: {diskSelector: {match: system_disk}, minSize: 1GiB}}"}}
		})
		r.untilCurrent("prod", 2)
		machine.WriteVolume("/var/mnt/data/db")
		r.requestRestore(true)
		r.untilRestored(1)
		if len(machine.Volumes()) != 1 {
			r.Error("the volume was erased")
		}
	})
}

func TestRecoverFromSurvivor(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(2, 1, 0)
		r.until("the first snapshot is scheduled by default", func() bool { return len(r.etcdSnapshots()) == 1 })
		r.untilSnapshotReady(r.etcdSnapshots()[0].Name)
		r.namespaceRequest(http.MethodPost, "before")
		r.simulated(s.At("cp-0")).BlankDisk()
		// A member that restarts without a quorum serves no requests.
		survivor := r.simulated(s.At("cp-1"))
		survivor.Inject(talosim.Fault{Kind: talosim.CorruptEtcd})
		r.untilReported("prod", cloudv1.ConditionEtcdUnhealthy, "freehold create etcd-snapshot -t prod")

		r.takeSnapshot("good")
		if status := r.etcdSnapshots()[0].Status; !status.WithoutQuorum || status.Machine != s.At("cp-1").Name {
			r.Errorf("the snapshot is not from the survivor's database: %+v", status)
		}
		survivor.Clear("")
		r.requestRestore(false)
		r.untilRestored(2)
	})
}

func TestRestoreIntoNewGroup(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.snapshottedProd(1, 0)
		r.scale("prod", "w", 0)
		r.until("the worker is gone", r.settled("prod", 1))
		r.delete(cloud.NodeGroups.Kind.Name, "prod/cp")
		r.until("the group is gone", func() bool { return r.snapshot("prod").Group("cp") == nil })
		r.requestRestore(false)
		r.untilRestore(cloudv1.RestorePreparing, "waiting for a control-plane machine")
		r.update(func(tx store.Tx) error { return createGroup(tx, "prod", "new", cloudv1.RoleControlPlane, 1, nil) })
		r.scale("prod", "w", 1)
		r.untilRestored(1)
	})
}

func TestRestoreRepeatsLaterChanges(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(1, 1, 0)
		kube, worker := r.simulated(s.At("cp-0")).Kubernetes(), cluster.NodeName(s.At("w-0"))
		flannel, _ := kube.Get(kubeapi.DaemonSets, "kube-system", "kube-flannel")
		kubeapi.Set(flannel, "edited", "spec", "template", "spec", "priorityClassName")
		kube.Put(kubeapi.DaemonSets, flannel)
		client, err := r.access.Kubernetes(r.Context(), s, time.Second)
		if err != nil {
			r.Fatal(err)
		}
		defer client.Close()
		node, err := client.Node(r.Context(), worker)
		if err == nil {
			err = client.Cordon(r.Context(), node)
		}
		if err != nil {
			r.Fatalf("cordon the worker: %v", err)
		}
		r.takeSnapshot("good")
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.1" })
		r.until("the upgrade is done", r.runs("prod", "1.12.6", "1.35.1", 2))

		r.requestRestore(true)
		r.untilRestore(cloudv1.RestoreDone, "")
		r.until("the tenant is ready", r.settled("prod", 2))
		kube = r.simulated(s.At("cp-0")).Kubernetes()
		if o, _ := kube.Get(kubeapi.DaemonSets, "kube-system", "kube-proxy"); !strings.Contains(fmt.Sprint(o), "kube-proxy:v1.35.1") {
			r.Error("kube-proxy has the version of the snapshot", r)
		}
		if o, _ := kube.Get(kubeapi.DaemonSets, "kube-system", "kube-flannel"); !strings.Contains(fmt.Sprint(o), "edited") {
			r.Error("an edit to an unchanged manifest was overwritten")
		}
		if o, ok := kube.Get(kubeapi.Nodes, "", worker); !ok || kubeapi.Bool(o, "spec", "unschedulable") {
			r.Error("the worker is missing or cordoned")
		}
	})
}

func TestRestoreSurvivesCrashes(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.snapshottedProd(3, 0)
		machines[0].Inject(talosim.Fault{Kind: talosim.UnknownImage})
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestoreWiping, "")
		machines[1].PowerCycle()
		r.crash()
		r.untilRestore(cloudv1.RestoreRecovering, "to pull etcd")
		boots := machines[0].State().Boots
		machines[0].PowerCycle()
		r.crash()
		r.until("the machine reboots", func() bool { return machines[0].State().Boots > boots })
		machines[0].Clear("")
		r.untilRestored(3)
	})
}

func TestRestoreSparesQuorumRegainedDuringVerification(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machine := r.snapshottedProd(1, 0)[0]
		machine.Inject(talosim.Fault{Kind: talosim.CorruptEtcd})
		r.untilReported("prod", cloudv1.ConditionEtcdUnhealthy, "no quorum")
		verifications := 0
		r.blobs.beforeGet.Store(new(func() {
			if verifications++; verifications == 2 {
				machine.Clear("")
				<-time.After(20 * time.Second)
			}
		}))
		r.requestRestore(false)
		r.untilRestore(cloudv1.RestoreFailed, "has quorum")
		if machine.State().Resets != 0 {
			r.Error("the control plane was wiped")
		}
	})
}

func TestRestoreLostControlPlane(t *testing.T) {
	for _, n := range []int{1, 3} {
		t.Run(fmt.Sprint("blank disks/", n), func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				for _, m := range r.snapshottedProd(n, 0) {
					m.BlankDisk()
				}
				r.untilReported("prod", cloudv1.ConditionEtcdUnhealthy, "freehold restore tenant prod")
				r.requestRestore(false)
				r.untilRestored(n)
			})
		})
		t.Run(fmt.Sprint("replaced/", n), func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				for _, m := range r.snapshottedProd(n, n) {
					m.PowerOff()
				}
				r.untilReported("prod", cloudv1.ConditionEtcdUnhealthy, "freehold restore tenant prod")
				r.requestRestore(false)
				r.untilRestore(cloudv1.RestorePreparing, "--force")
				for _, m := range r.snapshot("prod").ControlPlane() {
					r.forceDelete(m)
				}
				r.untilRestored(n)
			})
		})
	}
}
