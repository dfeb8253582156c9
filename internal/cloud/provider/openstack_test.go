package provider

import (
	"encoding/json"
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/util/validation/field"
)

const testID = "4d0e7e3c-5a0f-4c0e-9f0a-0d5d1f0e7c11"

func TestProvisionerValidate(t *testing.T) {
	for name, c := range map[string]struct {
		class, config string
		want          []string
	}{
		"minimal":       {"openstack", `{"image":"talos","flavor":"m1","network":"` + testID + `"}`, nil},
		"nothing":       {"openstack", ``, []string{"c.image", "c.flavor", "c.network"}},
		"null is unset": {"openstack", `{"image":null,"flavor":"m1","network":"n"}`, []string{"c.image"}},
		"no such field": {"openstack", `{"image":"i","flavor":"m1","network":"n","color":"red"}`, []string{"c.color"}},
		"wrong types": {"openstack", `{"image":1,"flavor":["m1"],"network":"n","securityGroups":["a",2],"bootVolumeGiB":"20"}`,
			[]string{"c.bootVolumeGiB", "c.flavor", "c.image", "c.securityGroups[1]"}},
		"fractional size":          {"openstack", `{"image":"i","flavor":"m1","network":"n","bootVolumeGiB":0.5}`, []string{"c.bootVolumeGiB"}},
		"volume type without size": {"openstack", `{"image":"i","flavor":"m1","network":"n","bootVolumeType":"ssd"}`, []string{"c.bootVolumeGiB"}},
		"not an object":            {"openstack", `[]`, []string{"c"}},
		"wrong case":               {"openstack", `{"Image":"i","flavor":"m1","network":"n"}`, []string{"c.Image", "c.image"}},
		"invalid strings":          {"openstack", `{"image":"a\n","flavor":"` + strings.Repeat("x", 256) + `","network":""}`, []string{"c.flavor", "c.image", "c.network"}},
		"below minimum":            {"openstack", `{"image":"i","flavor":"m1","network":"n","bootVolumeGiB":0}`, []string{"c.bootVolumeGiB"}},
		"an instance":              {"oci", `{"image":"talos-1.12.6","shape":"VM.Standard.A1.Flex","compartmentId":"ocid1.compartment.oc1..a","subnetId":"ocid1.subnet.oc1..a"}`, nil},
		"invalid OCID":             {"oci", `{"image":"i","shape":"s","compartmentId":"main","subnetId":"ocid1.subnet.oc1..a","securityGroupIds":["x"]}`, []string{"c.compartmentId", "c.securityGroupIds[0]"}},
	} {
		t.Run(name, func(t *testing.T) {
			var got []string
			for _, e := range Default().CheckConfig(c.class, json.RawMessage(c.config), 3, field.NewPath("c")) {
				got = append(got, e.Field)
			}
			if d := cmp.Diff(c.want, got); d != "" {
				t.Errorf("invalid fields (-want +got):\n%s", d)
			}
		})
	}
}

func TestWithDefaults(t *testing.T) {
	r, err := WithDefaults(map[string]json.RawMessage{"oci": json.RawMessage(`{"compartmentId":"ocid1.compartment.oc1..a","subnetId":"ocid1.subnet.oc1..a","ocpus":4}`)})
	if err != nil {
		t.Fatal(err)
	}
	minimal := json.RawMessage(`{"shape":"VM.Standard.A1.Flex","image":"talos-1.12.6"}`)
	if errs := r.CheckConfig("oci", minimal, 1, field.NewPath("c")); len(errs) > 0 {
		t.Errorf("config that relies on defaults: %v", errs)
	}
	m, _ := r.Get("oci")
	var published struct {
		Required   []string
		Properties map[string]struct{ Default any }
	}
	if err := json.Unmarshal(m.Schema(), &published); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff([]string{"shape", "image"}, published.Required); d != "" || published.Properties["ocpus"].Default != 4.0 {
		t.Errorf("published: %s %v", d, published.Properties["ocpus"])
	}
	var c ociConfig
	if err := m.(OCI).decode(minimal, &c); err != nil || c.OCPUs != 4 || c.MemoryGiB != 8 || c.SubnetID == "" {
		t.Errorf("decoded %+v, %v", c, err)
	}
	for name, defaults := range map[string]string{"oci": `{"shapes":"x"}`, "metal": `{}`, "openstack": `{"flavor":1}`, "aws": `{}`} {
		if _, err := WithDefaults(map[string]json.RawMessage{name: json.RawMessage(defaults)}); err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("defaults %s for %s: %v", defaults, name, err)
		}
	}
}

// groups returns node groups that cover every kind of slot.
func groups(configs ...string) []Group {
	slots := [][]Slot{
		{{Key: "%s-0"}},
		{{Key: "%s-0", Address: "10.0.0.1"}, {Key: "%s-1", Untracked: true}},
		{{Key: "%s-0"}, {Key: "%s-1", Untracked: true, Surplus: true}},
	}
	var out []Group
	for i, c := range configs {
		g := Group{Name: fmt.Sprintf("%dg-%c", i%2, 'a'+i), Config: json.RawMessage(c), Tenant: "prod", UID: testID, UserData: `"machine: {}"`}
		for _, s := range slots[i%len(slots)] {
			s.Key = fmt.Sprintf(s.Key, g.Name)
			g.Slots = append(g.Slots, s)
		}
		out = append(out, g)
	}
	return out
}

// configuration renders node groups as a standalone OpenTofu configuration.
func configuration(t *testing.T, m Provisioner, groups []Group) []byte {
	t.Helper()
	resources, data, imports := map[string]map[string]any{}, map[string]map[string]any{}, []any{}
	for _, g := range groups {
		f, err := m.Render(g)
		if err != nil {
			t.Fatal(err)
		}
		for into, from := range map[*map[string]map[string]any]map[string]map[string]any{&resources: f.Resources, &data: f.Data} {
			for kind, named := range from {
				if (*into)[kind] == nil {
					(*into)[kind] = map[string]any{}
				}
				maps.Copy((*into)[kind], named)
			}
		}
		imports = append(imports, f.Imports...)
	}
	raw, err := json.MarshalIndent(map[string]any{
		"terraform": map[string]any{"required_providers": m.Requires()}, "resource": resources, "data": data, "import": imports,
	}, "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

func TestOpenStackServerIsReadFromTheState(t *testing.T) {
	for attributes, want := range map[string]Machine{
		`{"id":"a","access_ip_v4":"10.0.0.1","access_ip_v6":"[fd00::1]"}`: {ID: "a", Address: "10.0.0.1"},
		`{"id":"a","access_ip_v4":"","access_ip_v6":"[fd00::1]"}`:         {ID: "a", Address: "fd00::1"},
		`{"id":"a"}`: {ID: "a"},
	} {
		if got, ok, err := Default().Machine("openstack_compute_instance_v2", json.RawMessage(attributes)); !ok || err != nil || got != want {
			t.Errorf("%s: %+v %v %v", attributes, got, ok, err)
		}
	}
	if _, ok, err := Default().Machine("openstack_networking_port_v2", nil); ok || err != nil {
		t.Error("a port was decoded as a machine")
	}
}
