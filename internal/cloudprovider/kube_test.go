package cloudprovider

import (
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

func TestDecodeHostileList(t *testing.T) {
	list := func(items string) string { return `{"metadata":{"resourceVersion":"1"},"items":[` + items + `]}` }
	for name, text := range map[string]string{
		"no list":     `{}`,
		"one page":    `{"metadata":{"resourceVersion":"1","continue":"x"}}`,
		"many items":  list(strings.Repeat("{},", maxListItems) + "{}"),
		"many values": list(`{"status":{"conditions":[` + strings.Repeat("{},", maxListValues) + "{}]}}"),
		"many bytes":  list(strings.Repeat(" ", maxListBytes)),
	} {
		if _, _, err := decodeList[corev1.Node]([]byte(text)); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
	nodes, _, err := decodeList[corev1.Node]([]byte(list(`null,{"status":{"capacity":{"cpu":"1e-999999999","memory":"1Ki"}}}`)))
	if err != nil {
		t.Fatal(err)
	}
	capacity := nodes[1].Status.Capacity
	if nodes[0] == nil || !capacity.Cpu().IsZero() || capacity.Memory().Value() != 1024 {
		t.Errorf("got %v", nodes)
	}
}
