package provider

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/validation/field"
)

func TestAtlasValidation(t *testing.T) {
	for config, want := range map[string]string{
		`{"image":"talos"}`:                      "",
		`{}`:                                     "",
		`{"image":"talos","memoryMiB":0}`:        "c.memoryMiB",
		`{"image":"talos","addressPool":"none"}`: "c.addressPool",
		`{"image":"talos","hostSelector":"a b"}`: "c.hostSelector",
	} {
		var got string
		for _, err := range newAtlas().Validate(json.RawMessage(config), 1, field.NewPath("c")) {
			got += err.Field
		}
		if got != want {
			t.Errorf("%s: got errors for %q, want %q", config, got, want)
		}
	}
}

func TestAtlasNamesAreShortAndDistinct(t *testing.T) {
	prefix := func(tenant, group string) string {
		_, rest, _ := strings.Cut(atlasName(Group{Tenant: tenant, Name: group}, "s"), `"`)
		prefix, _, _ := strings.Cut(rest, "%s")
		return prefix
	}
	for group, want := range map[string]string{"prod-w": "prod-w", "w": "prod--w", "prod--w": "prod--prod--w"} {
		if got := prefix("prod", group); got != want {
			t.Errorf("group %s: got %s, want %s", group, got, want)
		}
	}
	long := strings.Repeat("t", 63)
	if a, b := prefix(long, "a"), prefix(long, "b"); a == b || len(a+"-9999") > 63 {
		t.Errorf("got %s and %s", a, b)
	}
}

func TestAtlasUserDataHasTheAddress(t *testing.T) {
	f, err := newAtlas().Render(Group{Name: "w", Config: json.RawMessage(`{"image":"talos"}`), Slots: []Slot{{Key: "w-0"}}, Inputs: "in"})
	if err != nil {
		t.Fatal(err)
	}
	got := f.Data["talos_machine_configuration"]["atlas_w"].(map[string]any)["config_patches"]
	if want := `${concat(in.config_patches, [format("{\"machine\":{\"certSANs\":[\"%[1]s\"]}}", each.value.address)])}`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if vm := f.Resources[atlasVM]["w"].(map[string]any); vm["memory_mib"] != int64(4096) || len(f.Imports) > 0 {
		t.Errorf("VM: %v, imports: %v", vm, f.Imports)
	}
}

func TestAtlasFailoverReplacesNoVM(t *testing.T) {
	a, config := newAtlas(), json.RawMessage(`{"storagePool":"ceph","failover":true}`)
	with, _ := a.Claim(config)
	without, _ := a.Claim(json.RawMessage(`{"storagePool":"ceph"}`))
	if with.Fingerprint != without.Fingerprint {
		t.Error("failover changes the fingerprint")
	}
	f, err := a.Render(Group{Name: "w", Config: config, Slots: []Slot{{Key: "w-0"}}, Inputs: "in"})
	if err != nil {
		t.Fatal(err)
	}
	if vm := f.Resources[atlasVM]["w"].(map[string]any); vm["failover"] != true {
		t.Errorf("the VM has no failover: %v", vm)
	}
	if errs := a.Validate(json.RawMessage(`{"failover":true}`), 1, nil); len(errs) != 1 {
		t.Errorf("got %v for failover with local disks, want one error", errs)
	}
}

func TestAtlasStoragePoolAffectsOnlyNewVMs(t *testing.T) {
	for config, want := range map[string]any{`{}`: nil, `{"storagePool":"ceph"}`: "ceph"} {
		f, err := newAtlas().Render(Group{Name: "w", Config: json.RawMessage(config), Slots: []Slot{{Key: "w-0"}}, Inputs: "in"})
		if err != nil {
			t.Fatal(err)
		}
		vm := f.Resources[atlasVM]["w"].(map[string]any)
		ignored := vm["lifecycle"].(map[string]any)["ignore_changes"].([]string)
		if vm["storage_pool"] != want || slices.Contains(ignored, "storage_pool") != (want != nil) {
			t.Errorf("%s: got the pool %v, and changes to %v are ignored", config, vm["storage_pool"], ignored)
		}
	}
}
