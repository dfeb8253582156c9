package provider

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// The real provider is unavailable in tests, so this checks against an extract of its schema.
func TestOCIRenderMatchesSchema(t *testing.T) {
	raw, err := os.ReadFile(filepath.Join("testdata", "oci_schema.json"))
	if err != nil {
		t.Fatal(err)
	}
	var published map[string]json.RawMessage
	if err := json.Unmarshal(raw, &published); err != nil {
		t.Fatal(err)
	}
	const refs = `"compartmentId":"ocid1.compartment.oc1..a","subnetId":"ocid1.subnet.oc1..a"`
	m, _ := Default().Provisioner("oci")
	var config map[string]json.RawMessage
	rendered := configuration(t, m, groups(
		`{"shape":"VM.Standard.A1.Flex","image":"talos-1.12.6",`+refs+`}`,
		`{"shape":"VM.Standard2.1","image":"ocid1.image.oc1..a","availabilityDomain":"Uocm:PHX-AD-1",`+refs+`}`,
		`{"shape":"VM.Standard.A1.Flex","image":"talos","ocpus":1,"memoryGiB":6,"bootVolumeGiB":100,"publicAddress":true,"securityGroupIds":["ocid1.networksecuritygroup.oc1..a"],`+refs+`}`,
	))
	if err := json.Unmarshal(rendered, &config); err != nil {
		t.Fatal(err)
	}
	for _, section := range []string{"resource", "data"} {
		var schemas, blocks map[string]map[string]any
		for from, into := range map[string]*map[string]map[string]any{string(published[section]): &schemas, string(config[section]): &blocks} {
			if err := json.Unmarshal([]byte(from), into); err != nil {
				t.Fatal(err)
			}
		}
		if len(blocks) != len(schemas) {
			t.Errorf("%s: rendered %d types, want %d", section, len(blocks), len(schemas))
		}
		for kind, named := range blocks {
			for name, body := range named {
				checkBlock(t, section+"."+kind+"."+name, schemas[kind], body)
			}
		}
	}
	if !strings.Contains(string(rendered), `"user_data": "${base64encode(`) {
		t.Error("the machine configuration is not base64")
	}
}

// checkBlock validates a block's arguments against schema.
func checkBlock(t *testing.T, at string, schema map[string]any, body any) {
	t.Helper()
	block, ok := body.(map[string]any)
	if !ok || schema == nil {
		t.Errorf("%s is unknown or not a block: %v", at, body)
		return
	}
	for argument, value := range block {
		if slices.Contains([]string{"for_each", "lifecycle"}, argument) {
			continue // meta-arguments
		}
		switch want := schema[argument].(type) {
		case nil:
			t.Errorf("%s.%s does not exist", at, argument)
		case map[string]any:
			list, _ := value.([]any)
			if len(list) != 1 {
				t.Errorf("%s.%s must be a single block: %v", at, argument, value)
				continue
			}
			checkBlock(t, at+"."+argument, want, list[0])
		case string:
			kind := strings.TrimPrefix(want, "required ")
			if !is(value, kind) {
				t.Errorf("%s.%s must be a %s: %v", at, argument, kind, value)
			}
		}
	}
	for argument, want := range schema {
		if s, _ := want.(string); strings.HasPrefix(s, "required ") && block[argument] == nil {
			t.Errorf("%s.%s is required", at, argument)
		}
	}
}

func is(value any, kind string) bool {
	ok := false
	switch kind {
	case "string":
		_, ok = value.(string)
	case "number":
		_, ok = value.(float64)
	case "strings":
		_, ok = value.([]any)
	case "map":
		_, ok = value.(map[string]any)
	}
	return ok
}
