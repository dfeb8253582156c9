//go:build integration

package controller

import (
	"net/http"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/addons"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestAddonsAndLocalVolumesSurviveARestore(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		install := func(kind, name string) {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
				s.Plugins.CSI.Type = cloud.CSILocalPath
				s.Addons = []cloudv1.Addon{{Name: name, Manifest: "{apiVersion: v1, kind: " + kind + ", metadata: {name: " + name + "}}"}}
			})
			r.update(func(tx store.Tx) error { return cloud.InvalidateReady(tx, "prod") })
		}
		checkOnly := func(present, absent string) {
			r.Helper()
			r.until("the tenant is ready", r.settled("prod", 1))
			r.kubeAPI().Do(http.MethodGet, "/api/v1/namespaces/default/configmaps/"+present, nil).Want(http.StatusOK)
			r.kubeAPI().Do(http.MethodGet, "/api/v1/namespaces/default/configmaps/"+absent, nil).Want(http.StatusNotFound)
		}
		r.register(1)
		r.createTenant("prod", 1, 0)
		install("Unknown", "old")
		r.until("the add-on keeps the tenant from being ready", func() bool {
			return strings.Contains(cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, meta.ConditionReady).Message, "does not serve kind Unknown")
		})
		install("ConfigMap", "old")
		checkOnly("old", "new")
		r.takeSnapshot("good")
		install("ConfigMap", "new")
		r.crash()
		checkOnly("new", "old")

		machine := r.sim.Machines()[0]
		machine.WriteVolume("/var/mnt/" + cloudv1.LocalVolume + "/volumes/db")
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestoreDone, "")
		checkOnly("new", "old")
		if len(machine.Volumes()) != 1 {
			r.Error("the restore erased the local volume")
		}
		r.delete(cloud.Tenants.Kind.Name, "prod")
		r.until("the machine is released", r.idle)
		if left := machine.Volumes(); len(left) > 0 {
			r.Errorf("the next tenant would find %v", left)
		}
	}, addons.Name)
}

func TestRestoredDatabaseKeepsNewerAddons(t *testing.T) {
	for resolution, want := range map[meta.Resolution]int{meta.ResolutionAccept: http.StatusOK, meta.ResolutionEnforce: http.StatusNotFound} {
		inVirtualTime(t, 0, func(r *env) {
			r.startProd(1, 0, 0)
			restore := r.backUpProd()
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
				s.Addons = []cloudv1.Addon{{Name: "new", Manifest: "{apiVersion: v1, kind: ConfigMap, metadata: {name: new}}"}}
			})
			r.until("the add-on is healthy", func() bool { return r.snapshot("prod").Tenant.Status.Addon("new").State == cloudv1.AddonHealthy })
			restore()
			r.untilFinding(prodReference, meta.DifferenceChanged, "add-on new")
			r.expectUnchanged(func() { r.decide(prodReference, resolution) })
			r.kubeAPI().Do(http.MethodGet, "/api/v1/namespaces/default/configmaps/new", nil).Want(want)
		}, addons.Name)
	}
}

func TestRestoredDatabaseKeepsUnreadableAddons(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		install := func(name string) {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
				s.Addons = []cloudv1.Addon{{Name: name, Manifest: "{apiVersion: v1, kind: ConfigMap, metadata: {name: " + name + "}}"}}
			})
			r.until("only that add-on is managed", func() bool {
				s := r.snapshot("prod").Tenant.Status
				return len(s.Addons) == 1 && s.Addon(name).State == cloudv1.AddonHealthy
			})
		}
		r.startProd(1, 0, 0)
		restore := r.backUpProd()
		install("lost")
		m := r.snapshot("prod").Machines[0]
		r.simulated(m).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		r.simulated(m).PowerCycle()
		restore()
		r.until("the rollback is found", func() bool {
			return r.snapshot("prod").Sequence.AddonEpoch > 0 || r.findingOf(prodReference).Type == meta.DifferenceChanged
		})
		if r.snapshot("prod").Paused() {
			r.decide(prodReference, meta.ResolutionEnforce)
		}
		r.clear(m)
		install("first")
		install("second")
		r.kubeAPI().Do(http.MethodGet, "/api/v1/namespaces/default/configmaps/lost", nil).Want(http.StatusOK)
		r.kubeAPI().Do(http.MethodGet, "/api/v1/namespaces/default/configmaps/first", nil).Want(http.StatusNotFound)
	}, addons.Name)
}

func TestMachinesDoNotDependOnCiliumsRepository(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		untilActive := func(machines int, talosVersion, kubernetesVersion string) {
			r.Helper()
			r.until("only the add-on is not ready", func() bool {
				s := r.snapshot("prod").Tenant.Status
				active := s.Phase == cloudv1.PhaseActive && s.Ready && s.Machines.Healthy == machines
				upgraded := s.TalosVersion == talosVersion && s.KubernetesVersion == kubernetesVersion
				return active && upgraded && cluster.Condition(s.Conditions, meta.ConditionReady).Reason == cloudv1.ReasonAddonFailed
			})
		}
		r.register(3)
		r.createTenant("prod", 1, 1)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			// The scheme makes the download fail without any traffic.
			s.Plugins.CNI = cloudv1.CNI{Type: cloud.CNICilium, Version: "1.17.0", Values: "...", Repository: "offline://charts.test"}
		})
		untilActive(2, "1.12.6", "1.35.0")
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion, s.KubernetesVersion = "1.12.7", "1.35.1" })
		r.scale("prod", "w", 2)
		untilActive(3, "1.12.7", "1.35.1")
		r.scale("prod", "w", 1)
		untilActive(2, "1.12.7", "1.35.1")
		r.delete(cloud.Tenants.Kind.Name, "prod")
		r.until("the tenant is gone", func() bool { return r.snapshot("prod") == nil && r.idle() })
	}, addons.Name)
}
