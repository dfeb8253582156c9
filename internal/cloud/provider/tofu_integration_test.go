//go:build integration

package provider

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// TestOCIInstanceIsFoundByItsTags evaluates the expressions that tell which instances are taken over.
func TestOCIInstanceIsFoundByItsTags(t *testing.T) {
	tofu := os.Getenv("FREEHOLD_TOFU")
	if tofu == "" {
		t.Fatal("FREEHOLD_TOFU is not set: run make test-integration")
	}
	m, _ := Default().Maker("oci")
	f, err := m.Render(Group{
		Name: "w", Tenant: "prod", UID: anID, UserData: `"x"`, Slots: []Slot{{Key: "w-0"}, {Key: "w-1", Lost: true}, {Key: "w-2", Lost: true, Surplus: true}, {Key: "w-3", Lost: true, Surplus: true}},
		Config: json.RawMessage(`{"shape":"s","image":"i","compartmentId":"ocid1.compartment.oc1..a","subnetId":"ocid1.subnet.oc1..a"}`),
	})
	if err != nil {
		t.Fatal(err)
	}
	instance := func(id, state, tenant, slot string) map[string]any {
		tags := map[string]any{"other": "x"}
		if tenant != "" {
			tags[markTenant], tags[markSlot] = tenant, slot
		}
		return map[string]any{"id": id, "state": state, "freeform_tags": tags}
	}
	world, err := json.Marshal(map[string]any{"locals": map[string]any{"cloud": map[string]any{"oci_core_instances": map[string]any{"w": map[string]any{"instances": []any{
		instance("a", "RUNNING", anID, "w-0"), instance("b", "PROVISIONING", anID, "w-1"), instance("c", "TERMINATED", anID, "w-2"),
		instance("d", "STOPPED", anID, "w-3"), instance("e", "RUNNING", "another", "w-1"), instance("f", "RUNNING", "", ""),
	}}}}}})
	if err != nil {
		t.Fatal(err)
	}
	folder := t.TempDir()
	if err := os.WriteFile(filepath.Join(folder, "main.tf.json"), world, 0o600); err != nil {
		t.Fatal(err)
	}
	taken := f.Imports[0].(map[string]any)["for_each"].(string)
	made := f.Resources["oci_core_instance"]["w"].(map[string]any)["for_each"].(string)
	for expression, want := range map[string]string{taken: `{"w-1":"b","w-3":"d"}`, made: `["w-0","w-1","w-3"]`} {
		expression = strings.ReplaceAll(strings.TrimSuffix(strings.TrimPrefix(expression, "${"), "}"), "data.oci", "local.cloud.oci")
		cmd := exec.Command(tofu, "console")
		cmd.Dir, cmd.Stdin = folder, strings.NewReader("jsonencode("+expression+")\n")
		cmd.Env = append(os.Environ(), "TF_CLI_CONFIG_FILE="+os.DevNull)
		out, err := cmd.CombinedOutput()
		var got string
		if err != nil || json.Unmarshal(out, &got) != nil || got != want {
			t.Errorf("%s is %s, want %s (%v)", expression, out, want, err)
		}
	}
}

// TestOpenStackRenderingIsValid asks the real provider.
func TestOpenStackRenderingIsValid(t *testing.T) {
	mirror, tofu := os.Getenv("FREEHOLD_OPENSTACK"), os.Getenv("FREEHOLD_TOFU")
	if mirror == "" || tofu == "" {
		t.Fatal("FREEHOLD_OPENSTACK or FREEHOLD_TOFU is not set: run make test-integration")
	}
	m, _ := Default().Maker("openstack")
	config := configuration(t, m, groups(
		`{"image":"talos ${x}","flavor":"m1","network":"net"}`,
		`{"image":"`+anID+`","flavor":"m1","network":"`+anID+`","securityGroups":["`+anID+`"],"availabilityZone":"az1"}`,
		`{"image":"talos","flavor":"m1","network":"net","securityGroups":["a","b","`+anID+`"],"bootVolumeGiB":20,"bootVolumeType":"ssd"}`,
		`{"image":"`+anID+`","flavor":"m1","network":"net","bootVolumeGiB":20}`,
	))
	folder := t.TempDir()
	rc := fmt.Sprintf("disable_checkpoint = true\nprovider_installation {\n  filesystem_mirror {\n    path = %q\n  }\n}\n", mirror)
	for name, text := range map[string][]byte{"main.tf.json": config, "tofurc": []byte(rc)} {
		if err := os.WriteFile(filepath.Join(folder, name), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, args := range [][]string{{"init", "-input=false", "-no-color"}, {"validate", "-no-color"}} {
		cmd := exec.Command(tofu, args...)
		cmd.Dir = folder
		cmd.Env = append(os.Environ(), "TF_CLI_CONFIG_FILE="+filepath.Join(folder, "tofurc"))
		if out, err := cmd.CombinedOutput(); err != nil || args[0] == "validate" && bytes.Contains(out, []byte("Warning")) {
			t.Fatalf("tofu %s: %v\n%s\n%s", args[0], err, out, config)
		}
	}
}
