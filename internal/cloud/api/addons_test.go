package api_test

import (
	"bytes"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

const secretManifest = "{apiVersion: v1, kind: Secret, metadata: {name: a}, stringData: {a: hunter2}}"

func TestInvalidAddons(t *testing.T) {
	p := newTenantFixture(t)
	for _, c := range []struct {
		field string
		addon object
	}{
		{"", object{"name": "b"}},
		{"", object{"name": "b", "manifest": secretManifest, "url": "https://a.test/a"}},
		{".name", object{"name": "a", "manifest": secretManifest}},
		{".name", object{"name": "freehold-b", "manifest": secretManifest}},
		{".namespace", object{"name": "b", "manifest": secretManifest, "privileged": true}},
		{".manifest", object{"name": "b", "manifest": "# nothing"}},
		{".manifest", object{"name": "b", "manifest": "kind: Secret"}},
		{".manifest", object{"name": "b", "manifest": "a: &a [*a]"}},
		{".manifest", object{"name": "b", "manifest": cloudv1.Redacted}},
		{".url", object{"name": "b", "url": "file:///etc/passwd"}},
		{".url", object{"name": "b", "url": "http://169.254.169.254/a"}},
		{".url", object{"name": "b", "url": "https://user:password@a.test/a"}},
		{".chart.version", object{"name": "b", "chart": object{"repository": "oci://a.test", "name": "a", "version": "1.x"}}},
	} {
		addons := []object{{"name": "a", "manifest": secretManifest}, c.addon}
		p.patch(prod, specPatch("addons", addons)).WantFailure(400, "BadRequest", "spec.addons[1]"+c.field)
	}
}

func TestAddonsAreRedacted(t *testing.T) {
	p := newTenantFixture(t)
	chart := object{"repository": "https://a.test", "name": "a", "version": "v1.0.0"}
	for _, texts := range [][]string{{secretManifest, "a: hunter2"}, {cloudv1.Redacted, cloudv1.Redacted}} {
		p.patch(prod, specPatch("addons", []object{{"name": "a", "manifest": texts[0]}, {"name": "b", "chart": chart, "values": texts[1]}})).Want(200)
		viewer := bytes.Count(p.As("view").Do("GET", prod, nil).Want(200).Body, []byte("hunter2"))
		editor := bytes.Count(p.As("edit").Do("GET", prod, nil).Want(200).Body, []byte("hunter2"))
		if viewer != 0 || editor != 2 {
			t.Errorf("a viewer sees %d secrets and an editor %d, want 0 and 2", viewer, editor)
		}
	}
}

func TestLocalPathOnInstalledMachines(t *testing.T) {
	p := newTenantFixture(t)
	p.post(prod+"/node-groups", groupBody("controlplane", 1)).Want(201)
	p.bind(p.machine("10.0.0.9"), "prod", "prod-control-plane", "controlplane")
	csi := func(kind, selector string) object {
		return specPatch("plugins", object{"csi": object{"type": kind, "diskSelector": selector}})
	}
	p.patch(prod, csi("local-path", "")).WantFailure(400, "BadRequest", "spec.plugins.csi.diskSelector")
	p.patch(prod, csi("local-path", "sdb")).WantFailure(400, "BadRequest", "spec.plugins.csi.diskSelector")
	p.patch(prod, csi("local-path", "!system_disk")).Want(200)
	p.patch(prod, csi("none", "")).WantFailure(400, "BadRequest", "spec.plugins.csi.type")
	err := p.store.Update(t.Context(), func(tx store.Tx) error {
		tenant, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		tenant.Status.Addons = []cloudv1.AddonStatus{{Name: "local-path", Unused: true}}
		return cloud.Tenants.Update(tx, tenant)
	})
	if err != nil {
		t.Fatal(err)
	}
	p.patch(prod, csi("none", "")).Want(200)
}

func TestLocalPathOnSmallVMs(t *testing.T) {
	p := newTenantFixture(t)
	p.patch(prod, specPatch("plugins", object{"csi": object{"type": "local-path"}})).Want(200)
	group := with(groupBody("controlplane", 1), "spec/providerClass", "atlas")
	p.post(prod+"/node-groups", group).WantFailure(400, "BadRequest", "spec.providerConfig.diskMiB")
	p.post(prod+"/node-groups", with(group, "spec/providerConfig", object{"diskMiB": 45056})).Want(201)
}
