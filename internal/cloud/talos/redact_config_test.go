package talos_test

import (
	"regexp"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// secretPatches put a secret that starts with "hunter2" in every field that can hold one.
var secretPatches = []string{`
machine:
  env: {https_proxy: "http://me:hunter2-proxy@proxy:3128", TOKEN: hunter2-env}
  files:
    - {path: /var/etc/pull, permissions: 0o600, op: create, content: "login = hunter2-file"}
  pods:
    - {apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {containers: [{name: a, env: [{name: KEY, value: hunter2-pod}]}]}}
  install:
    extraKernelArgs: ["siderolink.api=grpc://omni.example.com?jointoken=hunter2-kernel"]
  kubelet:
    extraArgs: {cloud-token: hunter2-arg}
    credentialProviderConfig:
      apiVersion: kubelet.config.k8s.io/v1
      kind: CredentialProviderConfig
      providers: [{name: x, apiVersion: credentialprovider.kubelet.k8s.io/v1, matchImages: [a], defaultCacheDuration: 1m, env: [{name: KEY, value: hunter2-cred}]}]
  network:
    interfaces:
      - {interface: eth0, vip: {ip: 10.0.0.1, hcloud: {apiToken: hunter2-vip}}}
      - {interface: wg0, wireguard: {privateKey: aHVudGVyMi13aXJlZ3VhcmQtcHJpdmF0ZS1rZXktMzI=, peers: []}}
  registries:
    mirrors: {docker.io: {endpoints: ["https://me:hunter2-mirror@mirror.example.com"]}}
    config:
      r.example.com:
        auth: {username: me, password: hunter2-registry, auth: hunter2-auth, identityToken: hunter2-identity}
        tls: {clientIdentity: {crt: aGVsbG8=, key: aHVudGVyMi10bHM=}}
  logging:
    destinations: [{endpoint: "tcp://logs.example.com:5000", format: json_lines, extraTags: {token: hunter2-tag}}]
cluster:
  extraManifests: ["https://example.com/a.yaml?X-Amz-Signature=hunter2-url"]
  extraManifestHeaders: {Authorization: Bearer hunter2-header}
  inlineManifests:
    - {name: plain, contents: "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: shown}"}
    - {name: secret, contents: "apiVersion: v1\nkind: \"Secret\"\nstringData: {a: hunter2-manifest}"}
    - {name: json, contents: '{"kind":"List","items":[{"kind":"Secret","stringData":{"a":"hunter2-list"}}]}'}
    - {name: key, contents: "a: |\n  -----BEGIN PRIVATE KEY-----\n  hunter2-pem"}
`, `
apiVersion: v1alpha1
kind: ExtensionServiceConfig
name: tailscale
environment: [TS_AUTHKEY=hunter2-extension]
configFiles: [{content: hunter2-extension-file, mountPath: /etc/a}]
`, `
apiVersion: v1alpha1
kind: KmsgLogConfig
name: remote
url: tcp://me:hunter2-kmsg@10.0.0.1:5000
`, `
apiVersion: v1alpha1
kind: HCloudVIPConfig
name: 10.0.0.2
link: eth0
apiToken: hunter2-hcloud
`, `
apiVersion: v1alpha1
kind: SideroLinkConfig
apiUrl: https://omni.example.com?jointoken=hunter2-link
`}

func TestRedacted(t *testing.T) {
	in := input(cloudv1.RoleControlPlane)
	in.Patches = secretPatches
	s := newSecrets(t)
	text, err := talos.Redacted(in, s)
	if err != nil {
		t.Fatal(err)
	}
	leaks := regexp.MustCompile(`.*(hunter2|aHVudGVyMi).*`)
	if found := leaks.FindAllString(string(text), -1); len(found) > 0 {
		t.Errorf("shown:\n%s", strings.Join(found, "\n"))
	}
	for _, want := range []string{"TS_AUTHKEY=[secret]", "TOKEN: '[secret]'", "username: me", "name: shown", "omni.example.com", "path: /var/etc/pull"} {
		if !strings.Contains(string(text), want) {
			t.Errorf("%q is not shown:\n%s", want, text)
		}
	}
	full, err := talos.Generate(in, s)
	if err != nil {
		t.Fatal(err)
	}
	if got := talos.NewRedactor(full).Redact("no: hunter2-env, hunter2-extension"); leaks.MatchString(got) {
		t.Errorf("Redact leaked a secret: %s", got)
	}
}

func TestDiffRedactsChangedSecrets(t *testing.T) {
	from, to := input(cloudv1.RoleWorker), input(cloudv1.RoleWorker)
	from.Patches = []string{"machine:\n  env: {TOKEN: hunter2, OTHER: same}\n"}
	to.Patches = []string{"machine:\n  env: {TOKEN: hunter3, OTHER: same}\n"}
	diff, err := talos.Diff(from, to)
	if err != nil {
		t.Fatal(err)
	}
	if strings.Contains(diff, "hunter") || strings.Count(diff, "\n-") != 1 || !regexp.MustCompile(`\n\+ +TOKEN: '\[secret [0-9a-f]{8}\]'`).MatchString(diff) {
		t.Errorf("%s", diff)
	}
	if diff, err := talos.Diff(from, from); err != nil || diff != "" {
		t.Errorf("diff of equal configurations: %v\n%s", err, diff)
	}
}

func TestOrdinaryWordsAreRedactedOnlyInTheirField(t *testing.T) {
	from, to := input(cloudv1.RoleControlPlane), input(cloudv1.RoleControlPlane)
	to.Patches = []string{`
machine:
  env: {no_proxy: localhost, SITE: kubernetes, TOKEN: hunter2-a, OTHER: hunter2-and-longer}
  files: [{path: /var/x, op: create, permissions: 0o644, content: cluster.local}]
  certSANs: [localhost, hunter2-a, hunter2-and-longer]
`}
	diff, err := talos.Diff(from, to)
	if err != nil || !strings.Contains(diff, "- localhost") || regexp.MustCompile(`hunter2|SITE: kubernetes|\n-.*(kubernetes|cluster\.local)`).MatchString(diff) {
		t.Errorf("%v\n%s", err, diff)
	}
}
