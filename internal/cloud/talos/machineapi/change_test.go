package machineapi

import (
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
)

func TestKubeletDiffers(t *testing.T) {
	load := func(suffix string) config.Provider {
		const base = "{apiVersion: v1alpha1, kind: HostnameConfig, hostname: a}\n---\nversion: v1alpha1\ncluster: {id: a}\nmachine:\n  type: worker\n"
		cfg, err := configloader.NewFromBytes([]byte(base + suffix))
		if err != nil {
			t.Fatal(err)
		}
		return cfg
	}
	for suffix, want := range map[string]bool{
		"  nodeLabels: {a: b}":                  false,
		"  kubelet: {extraArgs: {a: b}}":        true,
		"  network: {nameservers: [192.0.2.1]}": true,
		"---\n{apiVersion: v1alpha1, kind: NetworkDefaultActionConfig, ingress: block}":  true,
		"---\n{apiVersion: v1alpha1, kind: WatchdogTimerConfig, device: /dev/watchdog0}": false,
	} {
		if got := kubeletDiffers(load(""), load(suffix)); got != want {
			t.Errorf("after adding %q: got %t, want %t", suffix, got, want)
		}
	}
}
