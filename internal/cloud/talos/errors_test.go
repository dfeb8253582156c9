package talos_test

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

func keys(n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, "a%d: x,", i)
	}
	return "{" + b.String() + "}"
}

func TestErrorsAreBounded(t *testing.T) {
	device := func(name string) string {
		return fmt.Sprintf("{interface: %q, addresses: [%s]}", name, strings.Repeat("x,", 2000))
	}
	const interfaces, tooLong = "machine: {network: {interfaces: [%s]}}", `field "interface" is too long`
	for name, c := range map[string][2]string{
		"long name":       {fmt.Sprintf(interfaces, device(strings.Repeat("k", 30_000))), tooLong},
		"multi-line name": {fmt.Sprintf(interfaces, device(strings.Repeat("k\n", 10_000))), tooLong},
		"operation":       {"- {op: add, path: /machine/network, value: {interfaces: [" + device(strings.Repeat("k", 30_000)) + "]}}", tooLong},
		"many errors":     {fmt.Sprintf(interfaces, device(strings.Repeat("k", 500))), " more"},
		"long key":        {"machine: {? " + strings.Repeat("k", 120_000) + " : " + keys(3500) + "}", "machine.(key of 120000 bytes).a0"},
	} {
		in := input(cloudv1.RoleWorker)
		in.Patches = []string{c[0]}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		err := talos.CheckConfig(in)
		runtime.ReadMemStats(&after)
		if err == nil || !strings.Contains(err.Error(), c[1]) || len(err.Error()) > 5000 {
			t.Errorf("%s: got %.300v, want a short error with %q", name, err, c[1])
		}
		if allocated := (after.TotalAlloc - before.TotalAlloc) >> 20; allocated > 150 {
			t.Errorf("%s: allocated %d MiB", name, allocated)
		}
	}
}

func TestLongContentIsAccepted(t *testing.T) {
	in := input(cloudv1.RoleControlPlane)
	in.Patches = []string{
		fmt.Sprintf("cluster: {inlineManifests: [{name: x, contents: %q}]}", "["+strings.Repeat(`{"x":1,"y":2,"w":3},`, 8500)+"{}]"),
		"machine: {files: [{path: /var/x, op: create, permissions: 0o644, content: " + strings.Repeat("x", 200_000) + "}]}",
		"machine: {registries: {config: {r.example.com: {tls: {ca: " + strings.Repeat("aGVs", 4000) + "}}}}}",
		"machine: {sysctls: " + keys(500) + "}",
	}
	if err := talos.CheckConfig(in); err != nil {
		t.Error(err)
	}
}
