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
