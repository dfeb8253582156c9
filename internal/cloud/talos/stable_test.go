package talos_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/siderolabs/crypto/x509"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

func TestWithoutContractGeneratesTheSame(t *testing.T) {
	in := input(cloudv1.RoleControlPlane)
	in.Contract, in.Patches = "1.11", []string{"machine: {network: {hostname: a}}"}
	want, errWant := talos.Generate(in, newSecrets(t))
	got, err := talos.Generate(in.WithoutContract(), newSecrets(t))
	if err != nil || errWant != nil || string(got) != string(want) {
		t.Errorf("the configurations differ (errors: %v, %v)", errWant, err)
	}
}

func TestJSONPatchKeepsArguments(t *testing.T) {
	in := input(cloudv1.RoleWorker)
	in.Patches = []string{`machine: {kubelet: {extraArgs: {a: "on", b: "no", c: "1:20", d: "010", e: "", y: "n"}}}`}
	want, errWant := talos.Generate(in, newSecrets(t))
	in.Patches = append(in.Patches, "[{op: add, path: /debug, value: false}]")
	got, err := talos.Generate(in, newSecrets(t))
	if err != nil || errWant != nil || string(got) != string(want) {
		t.Errorf("the configurations differ (errors: %v, %v)", errWant, err)
	}
}

func TestValidationFollowsTalosVersion(t *testing.T) {
	for patch, validIn := range map[string]string{
		"machine: {features: {hostDNS: {enabled: false}}}":            "1.12.6",
		"{apiVersion: v1alpha1, kind: KubeSpanConfig, enabled: true}": "1.13.7",
	} {
		for _, version := range []string{"1.12.6", "1.13.7"} {
			in := input(cloudv1.RoleWorker)
			in.TalosVersion, in.Patches = version, []string{patch}
			_, errGenerate := talos.Generate(in, newSecrets(t))
			if err := errors.Join(talos.CheckConfig(in), errGenerate); (err == nil) != (version == validIn) {
				t.Errorf("Talos %s, %s: %v", version, patch, err)
			}
		}
	}
}

// Machines are reconfigured, and may reboot, whenever the generated text changes. The digests were
// recorded with version 1.12.6 of the machinery module, and must survive its updates.
func TestGeneratedConfigIsStable(t *testing.T) {
	pair := &x509.PEMEncodedCertificateAndKey{Crt: []byte("certificate"), Key: []byte("key")}
	fixed := newSecrets(t).WithClock(time.Now) // a copy
	*fixed.Bundle() = secrets.Bundle{
		Cluster:    &secrets.Cluster{ID: "id", Secret: "secret"},
		Secrets:    &secrets.Secrets{BootstrapToken: "abcdef.0123456789abcdef", SecretboxEncryptionSecret: "box"},
		TrustdInfo: &secrets.TrustdInfo{Token: "fedcba.0123456789abcdef"},
		Certs:      &secrets.Certs{Etcd: pair, K8s: pair, K8sAggregator: pair, OS: pair, K8sServiceAccount: &x509.PEMEncodedKey{Key: pair.Key}},
	}
	spec := cloudv1.TenantSpec{PodNetwork: []string{"10.1.0.0/16"}, Plugins: cloudv1.Plugins{
		CNI: cloudv1.CNI{Type: "cilium", Values: "kubeProxyReplacement: true"}, CSI: cloudv1.CSI{Type: "local-path"},
	}}
	patches := []string{
		`machine: {env: {A: "yes", B: "1:20", C: "a: b", D: "", E: "*"}, sysctls: {a: "1"}, kubelet: {extraArgs: {max-pods: 200, b: "true", z: "a,b"}}}`,
		`machine: {files: [{path: /var/a, op: create, permissions: 0o644, content: "a\n  b\n"}], time: {bootTimeout: 2m}}`,
		`[{op: add, path: /machine/network/interfaces, value: [{interface: eth0, addresses: [10.0.0.9/24], routes: [{gateway: 10.0.0.254}]}]}]`,
	}
	for version, want := range map[string]string{
		"1.9.0":  "0e06496d22c0c4bb",
		"1.11.5": "1de7c5f5d49f3446",
		"1.12.6": "3bf91929019dfc78",
	} {
		sum := sha256.New()
		for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
			for _, patches := range [][]string{nil, append(talos.BasePatches(spec, role), patches...)} {
				in := input(role)
				in.TalosVersion, in.KubernetesVersion, in.Patches = version, "1.32.0", patches
				text, err := talos.Generate(in, fixed)
				if err != nil {
					t.Fatal(err)
				}
				sum.Write(text)
			}
		}
		if got := fmt.Sprintf("%.8x", sum.Sum(nil)); got != want {
			t.Errorf("Talos %s: digest %s, want %s", version, got, want)
		}
	}
}
