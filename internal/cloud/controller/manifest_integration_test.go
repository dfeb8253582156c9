//go:build integration

package controller

import (
	"fmt"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

func TestKubernetesUpgradeIncludesManifests(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 0, 0)
		kube := r.simulated(s.At("cp-0")).Kubernetes()
		proxyUpgraded := func() bool {
			o, _ := kube.Get(kubeapi.DaemonSets, "kube-system", "kube-proxy")
			return strings.Contains(fmt.Sprint(o), "kube-proxy:v1.35.1")
		}
		flannel, _ := kube.Get(kubeapi.DaemonSets, "kube-system", "kube-flannel")
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.1" })
		r.until("prod is upgraded", func() bool {
			early, old := proxyUpgraded(), false
			for _, m := range r.sim.Machines() {
				config := string(m.Config())
				early = early || strings.Contains(config, "kube-controller-manager:v1.35.1") || strings.Contains(config, "kube-scheduler:v1.35.1")
			}
			for _, m := range r.sim.Machines() {
				old = old || !strings.Contains(string(m.Config()), "kube-apiserver:v1.35.1")
			}
			if early && old {
				r.Fatal("a component is newer than an API server")
			}
			return r.snapshot("prod").Tenant.Status.KubernetesVersion == "1.35.1" && r.settled("prod", 3)()
		})
		if !proxyUpgraded() {
			r.Error("the tenant is ready, but kube-proxy is not upgraded")
		}
		if now, _ := kube.Get(kubeapi.DaemonSets, "kube-system", "kube-flannel"); now.GetResourceVersion() != flannel.GetResourceVersion() {
			r.Error("an unchanged manifest was applied")
		}
	})
}

func TestRejectedManifestIsReported(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		kube := r.simulated(r.activeProd(1, 0, 0).At("cp-0")).Kubernetes()
		setManifest := func(apiVersion, value string) {
			manifest := fmt.Sprintf("apiVersion: %s\nkind: DaemonSet\nmetadata: {name: agent, labels: {value: %s}}", apiVersion, value)
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
				s.ConfigPatches = []cloudv1.InlinePatch{{Name: "agent", Patch: fmt.Sprintf("cluster: {inlineManifests: [{name: agent, contents: %q}]}", manifest)}}
			})
		}
		untilValue := func(value string) {
			r.until("the object has the value "+value, func() bool {
				o, ok := kube.Get(kubeapi.DaemonSets, "default", "agent")
				return ok && o.GetLabels()["value"] == value && r.settled("prod", 1)()
			})
		}
		setManifest("apps/v1", "first")
		untilValue("first")
		setManifest("apps/v9", "second")
		r.until("the failure is reported", r.notApplied("prod", "ManifestsFailed", "DaemonSet.apps agent"))
		setManifest("apps/v1", "second")
		untilValue("second")
	})
}

func TestTenantWaitsForThePodsOfAnUpdatedManifest(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		kube := r.simulated(r.activeProd(1, 0, 0).At("cp-0")).Kubernetes()
		setUnavailable := func(pods int64) {
			o, _ := kube.Get(kubeapi.DaemonSets, "kube-system", "kube-proxy")
			o.Object["status"] = map[string]any{"numberUnavailable": pods}
			kube.Put(kubeapi.DaemonSets, o)
		}
		setUnavailable(1)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.1" })
		r.until("the wait is reported", r.notApplied("prod", "Updating", "kube-proxy (1 unavailable"))
		r.whileStopped(func() { <-time.After(10 * time.Minute) })
		r.until("the pods are overdue", r.notApplied("prod", "ManifestsFailed", "kube-proxy (1 unavailable"))
		if r.settled("prod", 1)() {
			r.Error("the tenant is ready")
		}
		setUnavailable(0)
		r.until("the tenant is ready", r.settled("prod", 1))
	})
}
