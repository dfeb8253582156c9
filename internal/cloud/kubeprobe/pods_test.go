package kubeprobe

import (
	"encoding/json"
	"testing"
	"time"
)

func TestEvictable(t *testing.T) {
	const later, tolerant = `"metadata":{"creationTimestamp":"2030-01-01T00:00:00Z"}`, `"spec":{"tolerations":[{"operator":"Exists"}]}`
	for text, want := range map[string]bool{
		`"status":{"phase":"Pending"}`:                                             true,
		`"status":{"phase":"Failed"}`:                                              false,
		`"metadata":{"annotations":{"kubernetes.io/config.mirror":"x"}}`:           false,
		`"metadata":{"ownerReferences":[{"kind":"DaemonSet","controller":true}]}`:  false,
		`"metadata":{"ownerReferences":[{"kind":"ReplicaSet","controller":true}]}`: true,
		later:                  true,
		tolerant:               true,
		later + "," + tolerant: false,
	} {
		var p Pod
		if err := json.Unmarshal([]byte("{"+text+"}"), &p); err != nil {
			t.Fatal(err)
		}
		if got := p.Evictable(time.Date(2029, 1, 1, 0, 0, 0, 0, time.UTC)); got != want {
			t.Errorf("Evictable(%s) = %t, want %t", text, got, want)
		}
	}
}
