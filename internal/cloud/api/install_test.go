package api_test

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/kernel/publishers/publisherstest"
)

func TestPinnedInstallerRejectsNewVersion(t *testing.T) {
	digest := "@sha256:" + strings.Repeat("0", 64)
	for image, rejected := range map[string]bool{
		"installer" + digest: true, "installer:v1.12.5" + digest: true, "installer:mine": true,
		"installer:v1.12.6" + digest: false, "installer:v1.12.5": false,
	} {
		old := &cloud.Tenant{Spec: cloudv1.TenantSpec{
			TalosVersion: "1.12.5", KubernetesVersion: "1.35.0",
			ConfigPatches: []cloudv1.InlinePatch{{Name: "image", Patch: "machine: {install: {image: 'example.com/" + image + "'}}"}},
		}}
		old.Name = "prod"
		next, g, m := *old, &cloud.NodeGroup{}, &cloud.Machine{}
		next.Spec.TalosVersion = "1.12.6"
		g.Name, g.Labels = cloud.SubName("prod", "w"), map[string]string{cloudv1.LabelRole: string(cloudv1.RoleWorker)}
		m.Labels = map[string]string{cloudv1.LabelNodeGroup: "w"}
		change := cloud.TenantChange{New: &next, Old: old, Groups: []*cloud.NodeGroup{g}, Machines: []*cloud.Machine{m}}
		errs := change.Validate(cloud.Rules{Talos: api.TalosRules{}})
		if (len(errs) > 0) != rejected || rejected && !strings.Contains(errs[0].Error(), "pins machine.install.image") {
			t.Errorf("%s: errors = %v, want rejected = %t", image, errs, rejected)
		}
	}
}

func TestPinnedKubernetesImageRejectsNewVersion(t *testing.T) {
	digest := "@sha256:" + strings.Repeat("0", 64)
	kubelet := func(suffix string) string { return "machine: {kubelet: {image: 'r.lan/kubelet" + suffix + "'}}" }
	component := func(name string) string { return "cluster: {" + name + ": {image: 'r.lan/image:v1.35.1'}}" }
	for name, c := range map[string]struct {
		patch, to string // The tenant starts at 1.35.1.
		worker    bool
		pinned    string
	}{
		"kubelet":              {patch: kubelet(":v1.35.1"), to: "1.35.2", worker: true, pinned: "machine.kubelet.image"},
		"API server":           {patch: component("apiServer"), to: "1.35.2", pinned: "cluster.apiServer.image"},
		"controller manager":   {patch: component("controllerManager"), to: "1.35.2", pinned: "cluster.controllerManager.image"},
		"scheduler":            {patch: component("scheduler"), to: "1.35.2", pinned: "cluster.scheduler.image"},
		"proxy":                {patch: component("proxy"), to: "1.35.2", pinned: "cluster.proxy.image"},
		"digest":               {patch: kubelet(digest), to: "1.35.2", pinned: "machine.kubelet.image"},
		"disabled proxy":       {patch: "cluster: {proxy: {disabled: true, image: 'r.lan/proxy:v1.35.1'}}", to: "1.35.2"},
		"unused on a worker":   {patch: component("apiServer"), to: "1.35.2", worker: true},
		"patch edited first":   {patch: kubelet(":v1.35.2-fat" + digest), to: "1.35.2"},
		"other edit":           {patch: kubelet(":v1.35.2"), to: "1.35.1"},
		"revert":               {patch: kubelet(":v1.35.0"), to: "1.35.0"},
		"revert, older pin":    {patch: kubelet(":v1.34.0"), to: "1.35.0", worker: true},
		"revert, digest":       {patch: kubelet(digest), to: "1.35.0"},
		"revert has no effect": {patch: kubelet(":v1.35.1"), to: "1.35.0", pinned: "machine.kubelet.image"},
	} {
		for _, target := range []string{"", "m"} {
			rules := cloud.Rules{Talos: api.TalosRules{}}
			old := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.12.6", KubernetesVersion: "1.35.1", Paused: true}}
			old.Name = "prod"
			groups, machines := groupOfOne(c.worker)
			patch := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{Patch: c.patch, TargetMachine: target}}
			if errs := (cloud.ConfigPatchChange{New: patch, Tenant: old, Groups: groups, Machines: machines}).Validate(rules); len(errs) > 0 {
				t.Fatalf("%s: the patch cannot be edited before the version: %v", name, errs)
			}
			next := *old
			next.Spec.KubernetesVersion = c.to
			next.Spec.Paused = false
			errs := cloud.TenantChange{New: &next, Old: old, Groups: groups, Machines: machines, Patches: []*cloud.ConfigPatch{patch}}.Validate(rules)
			rejected := len(errs) > 0
			if rejected != (c.pinned != "") || (rejected && !strings.Contains(errs[0].Error(), "pins "+c.pinned)) {
				t.Errorf("%s, target %q: errors = %v, want pinned field %q", name, target, errs, c.pinned)
			}
		}
	}
}

// groupOfOne returns a node group of the tenant prod, and its machine m.
func groupOfOne(worker bool) ([]*cloud.NodeGroup, []*cloud.Machine) {
	labels := map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane), cloudv1.LabelNodeGroup: "g"}
	if worker {
		labels[cloudv1.LabelRole] = string(cloudv1.RoleWorker)
	}
	g := &cloud.NodeGroup{}
	g.Name = cloud.SubName("prod", "g")
	g.Labels = labels
	m := &cloud.Machine{}
	m.Name = "m"
	m.Labels = labels
	return []*cloud.NodeGroup{g}, []*cloud.Machine{m}
}

func TestPatchMustRespectVersionSkew(t *testing.T) {
	rules := cloud.Rules{Talos: api.TalosRules{}}
	groups, machines := groupOfOne(false)
	running := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.12.6", KubernetesVersion: "1.34.1"}}
	running.Name = "prod"
	paused := *running
	paused.Spec.Paused = true
	edited := *running
	edited.Spec.Drain.TimeoutSeconds = 1
	for text, skewed := range map[string]bool{
		"machine: {kubelet: {image: 'r.lan/image:v1.35.0-fat'}}": true,
		"machine: {kubelet: {image: 'r.lan/image:v1.34.2'}}":     false,
		"cluster: {proxy: {image: 'r.lan/image:v1.31.0'}}":       false,
		"machine: {kubelet: {image: 'r.lan/image:v1.33.0'}}":     true,
		"cluster: {proxy: {image: 'r.lan/image:v1.30.0'}}":       true,
		"cluster: {apiServer: {image: 'r.lan/image:v1.33.0'}}":   true,
		"cluster: {scheduler: {image: 'r.lan/image:v1.32.0'}}":   true,
		"cluster: {scheduler: {image: 'r.lan/image:v0.30.6'}}":   false,
	} {
		for _, target := range []string{"", "m"} {
			patch := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{Patch: text, TargetMachine: target}}
			add := func(to *cloud.Tenant) error {
				return cloud.ConfigPatchChange{New: patch, Tenant: to, Groups: groups, Machines: machines}.Validate(rules).ToAggregate()
			}
			update := func(old, next *cloud.Tenant) error {
				change := cloud.TenantChange{Old: old, New: next, Groups: groups, Machines: machines, Patches: []*cloud.ConfigPatch{patch}}
				return change.Validate(rules).ToAggregate()
			}
			check := func(action string, err error, refused bool) {
				if (err != nil) != refused {
					t.Errorf("%s, target %q: %s: error = %v, want refused = %t", text, target, action, err, refused)
				}
			}
			check("add", add(running), skewed)
			check("add while paused", add(&paused), false)
			check("resume", update(&paused, running), skewed)
			check("unrelated edit", update(running, &edited), false)
		}
	}
}

func TestRemovingInstallerOverrideKeepsExtensions(t *testing.T) {
	const tenant, group = "/api/v1/tenants/prod", "/api/v1/tenants/prod/node-groups/prod-worker"
	const installer = "machine: {install: {image: 'example.com/installer:v1.12.6'}}"
	const refusal = "it runs: iscsi-tools"
	p := newFixture(t, func(c *fixtureConfig) { c.Rules.Mirror = publisherstest.Mirror(t) })
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.patch(tenant, specPatch("extensions", []string{"zfs"})).Want(200)
	p.post(tenant+"/node-groups", groupBody("worker", 1)).Want(201)
	p.post(patchesOfProd, patchBody("image", "", installer)).Want(201)
	id := p.machine("10.0.0.9")
	p.bind(id, "prod", "prod-worker", "worker")
	p.setStatus(id, func(s *cloudv1.MachineStatus) { s.Schematic.Extensions = []string{"iscsi-tools"} })

	p.delete(patchesOfProd + "/image").Want(409).WantBody(refusal)
	p.patch(patchesOfProd+"/image", specPatch("targetRole", "controlplane")).WantBody(refusal)
	p.patch(tenant, inline(installer)).Want(200)
	p.delete(patchesOfProd + "/image").Want(200)
	p.patch(tenant, specPatch("configPatches", nil)).WantBody(refusal)
	p.patch(group, inline(installer)).Want(200)
	p.patch(tenant, specPatch("configPatches", nil)).Want(200)
	p.patch(group, specPatch("configPatches", nil)).WantBody(refusal)
	p.patch(tenant, specPatch("extensions", []string{"iscsi-tools"})).Want(200)
	p.patch(group, specPatch("configPatches", nil)).Want(200)
}

func TestFirstExtensionsMustReachAMachine(t *testing.T) {
	p := newFixture(t, func(c *fixtureConfig) { c.Rules.Mirror = publisherstest.Mirror(t) })
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.post("/api/v1/tenants/prod/node-groups", with(groupBody("worker", 1), "spec/schematic", strings.Repeat("a", 64))).Want(201)
	p.bind(p.machine("10.0.0.9"), "prod", "prod-worker", "worker")
	p.patch("/api/v1/tenants/prod", specPatch("extensions", []string{"zfs"})).WantBody("would change no machine")
}

func TestPatchesOfFutureInstancesAreValidated(t *testing.T) {
	p := newTenantFixture(t)
	const hostname = "apiVersion: v1alpha1\nkind: HostnameConfig\nauto: 'off'\nhostname: db"
	patchFor := func(machine string) object {
		return with(patchBody(machine, "", hostname), "spec/targetMachine", machine)
	}
	group := with(groupBody("worker", 2), "spec/providerClass", "atlas")
	p.post(patchesOfProd, patchFor("prod-worker-0")).Want(201)
	p.post(patchesOfProd, patchFor("prod-worker-1")).Want(201)
	p.post("/api/v1/tenants/prod/node-groups", group).WantBody("also has the hostname db")
	p.delete(patchesOfProd + "/prod-worker-1").Want(200)
	p.post("/api/v1/tenants/prod/node-groups", group).Want(201)
	p.post(patchesOfProd, patchFor("prod-worker-1")).WantBody("also has the hostname db")
}
