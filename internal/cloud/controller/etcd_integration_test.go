//go:build integration

package controller

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// kubeAPI returns a client for prod's Kubernetes API.
func (r *env) kubeAPI() apitest.Client {
	r.Helper()
	creds, err := r.access.Credentials(r.Context(), "prod")
	if err != nil {
		r.Fatal(err)
	}
	pair, err := tls.X509KeyPair(creds.Kubernetes.Certificate, creds.Kubernetes.Key)
	if err != nil {
		r.Fatal(err)
	}
	transport := &http.Transport{
		DialContext: creds.Kubernetes.Dial, DisableKeepAlives: true,
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{pair}},
	}
	return apitest.Client{T: r.T, URL: cloud.EndpointOf(r.snapshot("prod").Tenant), HTTP: &http.Client{Transport: transport}}
}

// namespaceRequest sends a request about a namespace to prod's Kubernetes API and returns the status.
func (r *env) namespaceRequest(method, name string) int {
	r.Helper()
	if method == http.MethodGet {
		return r.kubeAPI().Do(method, "/api/v1/namespaces/"+name, nil).Status
	}
	body := fmt.Sprintf(`{"apiVersion":"v1","kind":"Namespace","metadata":{"name":%q}}`, name)
	return r.kubeAPI().Do(method, "/api/v1/namespaces", body).Status
}

// requestedSnapshots returns the snapshots that are not scheduled, newest first.
func (r *env) requestedSnapshots() []*cloud.EtcdSnapshot {
	return cluster.Filter(r.etcdSnapshots(), func(s *cloud.EtcdSnapshot) bool { return s.Status.Trigger != cloudv1.TriggerScheduled })
}

func (r *env) etcdSnapshots() (list []*cloud.EtcdSnapshot) {
	r.store.View(r.Context(), func(rd store.Reader) (err error) {
		list, err = cloud.ListEtcdSnapshots(rd, "prod")
		return err
	})
	return list
}

func (r *env) takeSnapshot(name string) *cloud.EtcdSnapshot {
	r.Helper()
	s := cloud.NewEtcdSnapshot(r.snapshot("prod").Tenant, name, cloudv1.TriggerManual, time.Now())
	r.update(func(tx store.Tx) error { return cloud.EtcdSnapshots.Create(tx, s) })
	r.untilSnapshotReady(s.Name)
	return s
}

func (r *env) untilSnapshotReady(name string) {
	r.Helper()
	r.until("the snapshot is ready", func() bool {
		return slices.ContainsFunc(r.etcdSnapshots(), func(s *cloud.EtcdSnapshot) bool { return s.Name == name && s.Status.Phase == cloudv1.SnapshotReady })
	})
}

// snapshottedProd returns the control plane of a tenant with one worker. Its snapshot "good" has
// the namespace "before", but not "after".
func (r *env) snapshottedProd(controlPlanes, spare int) (machines []*talosim.Machine) {
	r.Helper()
	for _, m := range r.activeProd(controlPlanes, 1, spare).ControlPlane() {
		machines = append(machines, r.simulated(m))
	}
	r.namespaceRequest(http.MethodPost, "before")
	r.takeSnapshot("good")
	if status := r.namespaceRequest(http.MethodPost, "after"); status != http.StatusCreated {
		r.Fatalf("create namespace: %d", status)
	}
	return machines
}

func (r *env) requestRestore(force bool) {
	r.Helper()
	r.createRestore(cloudv1.EtcdRestoreSpec{Snapshot: "good", Force: force})
}

func (r *env) createRestore(spec cloudv1.EtcdRestoreSpec, accepted ...cloudv1.MachineVolumes) {
	r.Helper()
	restore := &cloud.EtcdRestore{Spec: spec, Status: cloudv1.EtcdRestoreStatus{AcceptedLoss: accepted}}
	restore.Name, restore.Status.Phase = "prod/r", cloudv1.RestoreVerifying
	r.update(func(tx store.Tx) error {
		return errors.Join(cloud.EtcdRestores.Create(tx, restore), cloud.InvalidateReady(tx, "prod"))
	})
}

func (r *env) untilRestore(phase cloudv1.RestorePhase, text string) {
	r.Helper()
	r.until(fmt.Sprintf("the restore is %s: %s", phase, text), func() (ok bool) {
		r.store.View(r.Context(), func(rd store.Reader) error {
			restore, err := cloud.EtcdRestores.Get(rd, "prod/r")
			ok = err == nil && restore.Status.Phase == phase &&
				strings.Contains(cluster.Condition(restore.Status.Conditions, meta.ConditionReady).Message, text)
			return nil
		})
		return ok
	})
}

func (r *env) untilRestored(controlPlanes int) {
	r.Helper()
	r.untilRestore(cloudv1.RestoreDone, "")
	r.until("the tenant is ready", r.settled("prod", controlPlanes+1))
	if before, after := r.namespaceRequest(http.MethodGet, "before"), r.namespaceRequest(http.MethodGet, "after"); before != 200 || after != 404 {
		r.Errorf("namespaces from before and after the snapshot: %d and %d, want 200 and 404", before, after)
	}
	total, healthy := disruption.QueryEtcd(r.Context(), r.access, r.snapshot("prod").ControlPlane()).Voters()
	if total != controlPlanes || healthy != total {
		r.Errorf("%d of %d etcd members are healthy, want %d", healthy, total, controlPlanes)
	}
}

func TestRestoreSparesVolumes(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		const dir = "/var/local-path-provisioner/pvc-1_shop_db"
		machines := r.snapshottedProd(3, 0)
		// The volume is newer than the snapshot, and the Kubernetes API is down during the restore.
		volume := fmt.Sprintf(`{"apiVersion":"v1","kind":"PersistentVolume","metadata":{"name":"pvc-1"},"spec":{"hostPath":{"path":%q},
			"nodeAffinity":{"required":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"kubernetes.io/hostname","operator":"In","values":[%q]}]}]}}}}`,
			dir, cluster.NodeName(r.snapshot("prod").At("cp-2")))
		r.kubeAPI().Do(http.MethodPost, "/api/v1/persistentvolumes", volume).Want(http.StatusCreated)
		r.until("the volume has data", func() bool { return len(machines[2].Volumes()) > 0 })
		machines[0].BlankDisk()
		machines[1].Inject(talosim.Fault{Kind: talosim.CorruptEtcd})

		holder := r.snapshot("prod").At("cp-2").Name
		spec := cloudv1.EtcdRestoreSpec{Snapshot: "good", Force: true, AcceptVolumeLoss: true}
		r.createRestore(spec, cloudv1.MachineVolumes{Machine: holder, Paths: []string{"/var/other"}})
		r.untilRestore(cloudv1.RestoreFailed, dir+" on machine cp-2")
		if machines[1].State().Resets+machines[2].State().Resets != 0 {
			r.Fatal("a machine was wiped")
		}

		r.delete(cloud.EtcdRestores.Kind.Name, "prod/r")
		machines[1].Clear("")
		r.createRestore(spec, cloudv1.MachineVolumes{Machine: holder, Paths: []string{dir}})
		r.untilRestored(3)
		if volumes := machines[2].Volumes(); len(volumes) > 0 {
			r.Errorf("the wipe left %v, so the refusal was unnecessary", volumes)
		}
	})
}

func TestRestoreLeavesDataAlone(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.snapshottedProd(1, 0)
		cancel := func() { r.delete(cloud.EtcdRestores.Kind.Name, "prod/r") }

		machines[0].PowerOff()
		r.requestRestore(false)
		r.untilRestore(cloudv1.RestorePreparing, "is unreachable")
		machines[0].PowerOn()
		r.untilRestore(cloudv1.RestoreFailed, "has quorum")
		cancel()

		r.setPaused(true)
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestoreVerifying, "paused")
		cancel()
		r.setPaused(false)

		r.editStored(r.snapshot("prod").At("cp-0"), func(m *cloud.Machine) { m.Annotations[meta.AnnotationProtected] = "true" })
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestorePreparing, "is protected")
		cancel()

		r.blobs.Put(r.Context(), r.requestedSnapshots()[0].Status.Key, strings.NewReader("damaged"))
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestoreFailed, "corrupt")
		if phase := r.requestedSnapshots()[0].Status.Phase; phase != cloudv1.SnapshotMissing {
			r.Errorf("the damaged snapshot is %s", phase)
		}

		r.until("the tenant is ready", r.settled("prod", 2))
		if machines[0].State().Resets != 0 || r.namespaceRequest(http.MethodGet, "after") != http.StatusOK {
			r.Error("the data was lost")
		}
	})
}

func TestRestoreChecksSnapshotBeforeWiping(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.snapshottedProd(3, 0)
		machines[0].PowerOff()
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestorePreparing, "is unreachable")
		r.blobs.Delete(r.Context(), r.requestedSnapshots()[0].Status.Key)
		machines[0].PowerOn()
		r.untilRestore(cloudv1.RestoreFailed, "nothing was wiped")
		if machines[1].State().Resets != 0 {
			r.Error("a machine was wiped")
		}
	})
}

func TestLastSnapshotOfEndedClusterIsKept(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.activeProd(1, 0, 0)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots = cloudv1.EtcdSnapshotPolicy{Interval: "1m", Retain: 1} })
		r.until("a snapshot is requested", func() bool { return len(r.etcdSnapshots()) > 0 })
		last := r.etcdSnapshots()[0].Name
		r.untilSnapshotReady(last)
		r.delete(cloud.NodeGroups.Kind.Name, "prod/cp")
		r.until("the group is gone", func() bool { return r.snapshot("prod").Group("cp") == nil })
		r.update(func(tx store.Tx) error { return createGroup(tx, "prod", "new", cloudv1.RoleControlPlane, 1, nil) })
		<-time.After(3 * time.Minute)
		if list := r.etcdSnapshots(); len(list) < 2 || list[len(list)-1].Name != last {
			r.Errorf("want %s and a snapshot of the new cluster, got %+v", last, list)
		}
	})
}

func TestSnapshotLifecycle(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		dir := cloud.SnapshotDir(r.activeProd(1, 0, 0).Tenant)
		stored := func(n int) func() bool {
			return func() bool {
				keys, _ := r.blobs.List(r.Context(), dir)
				return len(keys) == n && len(r.etcdSnapshots()) == n
			}
		}
		manual := r.takeSnapshot("manual")
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots = cloudv1.EtcdSnapshotPolicy{Interval: "1m", Retain: 2} })
		r.until("two are scheduled", stored(3))
		second := r.etcdSnapshots()[0].Name
		r.until("both are pruned", func() bool {
			return stored(3)() && !slices.ContainsFunc(r.etcdSnapshots(), func(s *cloud.EtcdSnapshot) bool { return s.Name == second })
		})

		// A database that was restored from a backup lacks the later snapshots.
		r.update(func(tx store.Tx) error {
			s, _ := cloud.EtcdSnapshots.Get(tx, manual.Name)
			s.Finalizers = nil
			errUpdate := cloud.EtcdSnapshots.Update(tx, s)
			_, err := tx.Delete(cloud.EtcdSnapshots.Kind.Name, s.Name, 0)
			return errors.Join(errUpdate, err)
		})
		r.crash()
		r.untilSnapshotReady(manual.Name)

		r.delete(cloud.Tenants.Kind.Name, "prod")
		r.until("the snapshots are deleted with the tenant", stored(0))
	})
}

func TestSnapshotWithoutItsBlobIsNotReady(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.activeProd(1, 0, 0)
		manual := r.takeSnapshot("manual")
		<-time.After(time.Minute)
		dir := string(r.blobs.Store.(blob.Dir))
		former := filepath.Join(r.TempDir(), "former")
		r.whileStopped(func() {
			if err := os.Rename(filepath.Join(dir, "etcd"), former); err != nil {
				r.Fatal(err)
			}
		})
		r.until("the snapshot is missing", func() bool { return r.requestedSnapshots()[0].Status.Phase == cloudv1.SnapshotMissing })
		r.until("the scheduled snapshot is replaced", func() bool { return len(r.snapshotKeys()) == 1 })

		if err := os.CopyFS(filepath.Join(dir, "etcd"), os.DirFS(former)); err != nil {
			r.Fatal(err)
		}
		r.untilSnapshotReady(manual.Name)
	})
}

func TestLossOfABlobIsNoticedWithoutARestart(t *testing.T) {
	for reason, lose := range map[string]func(path string) error{
		cloudv1.ReasonBlobMissing: os.Remove,
		cloudv1.ReasonBlobDamaged: func(path string) error { return os.Truncate(path, 300) },
	} {
		t.Run(reason, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				r.activeProd(1, 0, 0)
				r.takeSnapshot("manual")
				manual := r.requestedSnapshots()[0]
				path := filepath.Join(string(r.blobs.Store.(blob.Dir)), manual.Status.Key)
				data, err := os.ReadFile(path)
				if err := errors.Join(err, lose(path)); err != nil {
					r.Fatal(err)
				}
				if reason == cloudv1.ReasonBlobDamaged {
					manual.Status.CheckedAt = manual.Status.CheckedAt.Add(-24 * time.Hour)
					r.update(func(tx store.Tx) error { return cloud.EtcdSnapshots.Update(tx, manual) })
				}
				<-time.After(6 * time.Minute)
				status := r.requestedSnapshots()[0].Status
				if status.Phase != cloudv1.SnapshotMissing || cluster.Condition(status.Conditions, meta.ConditionReady).Reason != reason {
					r.Fatalf("the snapshot has the status %+v", status)
				}

				if err := os.WriteFile(path, data, 0o600); err != nil {
					r.Fatal(err)
				}
				<-time.After(6 * time.Minute)
				r.untilSnapshotReady(manual.Name)
			})
		})
	}
}

func TestUpgradeWaitsForSnapshot(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.activeProd(1, 0, 0)
		r.setKubernetesVersion("1.35.1")
		r.until("the upgrade is done", r.runs("prod", "1.12.6", "1.35.1", 1))
		if list := r.requestedSnapshots(); len(list) != 1 || list[0].Status.KubernetesVersion != "1.35.0" || list[0].Status.Phase != cloudv1.SnapshotReady {
			r.Fatalf("want one snapshot from before the upgrade, got %+v", list)
		}

		dir := filepath.Join(string(r.blobs.Store.(blob.Dir)), "etcd")
		if err := errors.Join(os.RemoveAll(dir), os.WriteFile(dir, nil, 0o600)); err != nil {
			r.Fatal(err)
		}
		r.setKubernetesVersion("1.35.2")
		r.untilReported("prod", cloudv1.ConditionUpdating, "skipBeforeUpgrade")
		r.untilReported("prod", cloudv1.ConditionSnapshotsFailing, "not a directory")
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots.SkipBeforeUpgrade = true })
		r.until("the upgrade is done", r.runs("prod", "1.12.6", "1.35.2", 1))
	})
}

// readySnapshots returns the trigger and Kubernetes version of each ready snapshot that is not
// scheduled, newest first.
func (r *env) readySnapshots() string {
	var list []string
	for _, s := range r.requestedSnapshots() {
		if s.Status.Phase == cloudv1.SnapshotReady && !s.Deleting() {
			list = append(list, fmt.Sprint(s.Status.Trigger, " at ", s.Status.KubernetesVersion))
		}
	}
	return strings.Join(list, ", ")
}

func TestRestoreChecksTheOriginOfAnUpload(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		controlPlane := r.snapshottedProd(1, 0)[0]
		archive := newArchive("")
		archive.Blobs = r.blobs
		restoreUpload := func(name string, file io.Reader) {
			s := cloud.NewEtcdSnapshot(r.snapshot("prod").Tenant, name, cloudv1.TriggerUpload, time.Now())
			if err := archive.Put(r.Context(), s.Status.Key, etcdarchive.FromDatabase(file)); err != nil {
				r.Fatal(err)
			}
			r.update(func(tx store.Tx) error { return cloud.EtcdSnapshots.Create(tx, s) })
			r.untilSnapshotReady(s.Name)
			r.createRestore(cloudv1.EtcdRestoreSpec{Snapshot: name, Force: true})
		}
		own, err := archive.Open(r.Context(), r.requestedSnapshots()[0].Status.Key)
		if err != nil {
			r.Fatal(err)
		}
		defer own.Close()

		restoreUpload("foreign", bytes.NewReader(talosim.EtcdDatabase([]byte(`{"name":"bootstrap-token-abcdef"}`), 1)))
		r.untilRestore(cloudv1.RestoreFailed, "not from this tenant's cluster")
		if controlPlane.State().Resets > 0 || r.namespaceRequest(http.MethodGet, "after") != http.StatusOK {
			r.Fatal("the control plane was wiped")
		}
		r.delete(cloud.EtcdRestores.Kind.Name, "prod/r")
		restoreUpload("own", own)
		r.untilRestored(1)
	})
}
