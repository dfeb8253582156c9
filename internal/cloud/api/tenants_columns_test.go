package api

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"k8s.io/client-go/util/jsonpath"
)

func TestTenantReadyColumn(t *testing.T) {
	for status, want := range map[string]bool{
		`{}`:              false,
		`{"ready": true}`: true,
		`{"ready": true, "conditions": [{}, {"reason": "Updating"}]}`:    true,
		`{"ready": true, "conditions": [{"reason": "AddonFailed"}]}`:     false,
		`{"ready": true, "conditions": [{"reason": "VolumesDegraded"}]}`: false,
	} {
		var tenant any
		var text strings.Builder
		path := jsonpath.New("").AllowMissingKeys(true)
		if err := errors.Join(json.Unmarshal([]byte(`{"status": `+status+`}`), &tenant), path.Parse(tenantReadyTemplate())); err != nil {
			t.Fatal(err)
		}
		if err := path.Execute(&text, tenant); err != nil || (text.String() == "true") != want {
			t.Errorf("%s: got %q, %v", status, text.String(), err)
		}
	}
}
