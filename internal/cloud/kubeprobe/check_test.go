package kubeprobe

import (
	"fmt"
	"strings"
	"testing"
)

func TestCheckObject(t *testing.T) {
	object := []byte(`{"status": {"ceph": {"health": "HEALTH_WARN"}, "bytes": 12000000, "conditions": [
		{"type": "Progressing", "status": "True"}, {"type": "Available", "status": "False", "message": "no replicas"}]}}`)
	for name, c := range map[string]struct {
		err  error
		want string // substring
	}{
		"true condition":    {checkCondition(object, "Progressing"), "<nil>"},
		"false condition":   {checkCondition(object, "Available"), "is False: no replicas"},
		"missing condition": {checkCondition(object, "Ready"), "missing"},
		"equal":             {checkValue(object, "{.status.ceph.health}", "HEALTH_WARN"), "<nil>"},
		"large integer":     {checkValue(object, "{.status.bytes}", "12000000"), "<nil>"},
		"filter":            {checkValue(object, `{.status.conditions[?(@.type=="Available")].status}`, "False"), "<nil>"},
		"different":         {checkValue(object, "{.status.ceph.health}", "HEALTH_OK"), `is "HEALTH_WARN", not "HEALTH_OK"`},
		"missing field":     {checkValue(object, "{.status.phase}", "Ready"), "phase is not found"},
	} {
		if got := fmt.Sprint(c.err); !strings.Contains(got, c.want) {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}
