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

	"freehold.dev/freehold/internal/testkit/proctest"
)

// The import expressions are evaluated with "tofu console".
func TestOCIInstanceIsFoundByItsTags(t *testing.T) {
	tofu := proctest.Tool(t, "tofu")
	m, _ := Default().Provisioner("oci")
	f, err := m.Render(Group{
		Name: "w", Tenant: "prod", UID: testID, UserData: `"x"`, Slots: []Slot{{Key: "w-0"}, {Key: "w-1", Untracked: true}, {Key: "w-2", Untracked: true, Surplus: true}, {Key: "w-3", Untracked: true, Surplus: true}},
		Config: json.RawMessage(`{"shape":"s","image":"i","compartmentId":"ocid1.compartment.oc1..a","subnetId":"ocid1.subnet.oc1..a"}`),
	})
	if err != nil {
		t.Fatal(err)
	}
	instance := func(id, state, tenant, slot string) map[string]any {
		tags := map[string]any{"other": "x"}
		if tenant != "" {
			tags[tagTenant], tags[tagSlot] = tenant, slot
		}
		return map[string]any{"id": id, "state": state, "freeform_tags": tags}
	}
	config, err := json.Marshal(map[string]any{"locals": map[string]any{"cloud": map[string]any{"oci_core_instances": map[string]any{"w": map[string]any{"instances": []any{
		instance("a", "RUNNING", testID, "w-0"), instance("b", "PROVISIONING", testID, "w-1"), instance("c", "TERMINATED", testID, "w-2"),
		instance("d", "STOPPED", testID, "w-3"), instance("e", "RUNNING", "another", "w-1"), instance("f", "RUNNING", "", ""),
	}}}}}})
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "main.tf.json"), config, 0o600); err != nil {
		t.Fatal(err)
	}
	imported := f.Imports[0].(map[string]any)["for_each"].(string)
	created := f.Resources["oci_core_instance"]["w"].(map[string]any)["for_each"].(string)
	for expression, want := range map[string]string{imported: `{"w-1":"b","w-3":"d"}`, created: `["w-0","w-1","w-3"]`} {
		expression = strings.ReplaceAll(strings.TrimSuffix(strings.TrimPrefix(expression, "${"), "}"), "data.oci", "local.cloud.oci")
		cmd := exec.Command(tofu, "console")
		cmd.Dir, cmd.Stdin = dir, strings.NewReader("jsonencode("+expression+")\n")
		cmd.Env = append(os.Environ(), "TF_CLI_CONFIG_FILE="+os.DevNull)
		out, err := cmd.CombinedOutput()
		var got string
		if err != nil || json.Unmarshal(out, &got) != nil || got != want {
			t.Errorf("%s is %s, want %s (%v)", expression, out, want, err)
		}
	}
}

// The rendered configuration is validated by the real provider.
func TestOpenStackRenderingIsValid(t *testing.T) {
	mirror, tofu := proctest.Tool(t, "openstack"), proctest.Tool(t, "tofu")
	m, _ := Default().Provisioner("openstack")
	config := configuration(t, m, groups(
		`{"image":"talos ${x}","flavor":"m1","network":"net"}`,
		`{"image":"`+testID+`","flavor":"m1","network":"`+testID+`","securityGroups":["`+testID+`"],"availabilityZone":"az1"}`,
		`{"image":"talos","flavor":"m1","network":"net","securityGroups":["a","b","`+testID+`"],"bootVolumeGiB":20,"bootVolumeType":"ssd"}`,
		`{"image":"`+testID+`","flavor":"m1","network":"net","bootVolumeGiB":20}`,
	))
	dir := t.TempDir()
	rc := fmt.Sprintf("disable_checkpoint = true\nprovider_installation {\n  filesystem_mirror {\n    path = %q\n  }\n}\n", mirror)
	for name, text := range map[string][]byte{"main.tf.json": config, "tofurc": []byte(rc)} {
		if err := os.WriteFile(filepath.Join(dir, name), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, args := range [][]string{{"init", "-input=false", "-no-color"}, {"validate", "-no-color"}} {
		cmd := exec.Command(tofu, args...)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), "TF_CLI_CONFIG_FILE="+filepath.Join(dir, "tofurc"))
		if out, err := cmd.CombinedOutput(); err != nil || args[0] == "validate" && bytes.Contains(out, []byte("Warning")) {
			t.Fatalf("tofu %s: %v\n%s\n%s", args[0], err, out, config)
		}
	}
}
