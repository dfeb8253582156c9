package talos_test

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// readers returns a patch for each operation that reads the value at pointer.
func readers(pointer string) []string {
	const prepare = `[{"op":"add","path":"/machine/nodeAnnotations","value":{"x":"y"}},`
	return []string{
		fmt.Sprintf(prepare+`{"op":"copy","from":%q,"path":"/machine/nodeAnnotations/x"}]`, pointer),
		fmt.Sprintf(prepare+`{"op":"move","from":%q,"path":"/machine/nodeAnnotations/x"}]`, pointer),
		fmt.Sprintf(prepare+`{"op":"test","path":%q,"value":"guess"}]`, pointer),
	}
}

func TestOperationsCannotReadSecrets(t *testing.T) {
	s := newSecrets(t)
	for _, pointer := range []string{
		"", "/", "/cluster", "/cluster/", "//cluster//ca/key", "/cluster/ca", "/cluster/ca/key", "/cluster/ca/key/0",
		"/machine", "/machine/token", "/machine/ca/key", "/cluster/secret", "/cluster/token", "/cluster/etcd",
		"/cluster/secretboxEncryptionSecret", "/cluster/aggregatorCA/key", "/cluster/serviceAccount",
		// Secrets from an earlier patch.
		"/machine/env/TOKEN", "/machine/files/0/content", "/machine/files/-1", "/machine/files/+0/content", "/machine/registries",
		"/machine/registries/config/r.example.com/auth/password", "/cluster/inlineManifests/-3/contents", "/machine/sysfs/a~1b~0token",
	} {
		for _, patch := range readers(pointer) {
			in := input(cloudv1.RoleControlPlane)
			in.Patches = []string{secretPatches[0], "machine: {sysfs: {a/b~token: hunter2}}", patch}
			if _, err := talos.Generate(in, s); err == nil || !strings.Contains(err.Error(), "operation 2: copy, move and test must not read a secret") {
				t.Errorf("%s: got %v", patch, err)
			}
		}
	}
}

func TestOperationsSeeEarlierOperations(t *testing.T) {
	in := input(cloudv1.RoleWorker)
	in.Patches = []string{`
- {op: add, path: /machine/sysctls, value: {a: plain}}
- {op: copy, from: /machine/sysctls, path: /machine/nodeLabels}
- {op: copy, from: /machine/ca/crt, path: /machine/sysctls/crt}
- {op: move, from: /machine/sysctls, path: /machine/env}
`}
	if err := talos.CheckConfig(in); err != nil {
		t.Fatal(err)
	}
	in.Patches[0] += "- {op: copy, from: /machine/env/a, path: /machine/nodeLabels/b}"
	if err := talos.CheckConfig(in); err == nil || !strings.Contains(err.Error(), "operation 5") {
		t.Errorf("got %v", err)
	}
}

func TestRedactionMatchesByValue(t *testing.T) {
	s, encode := newSecrets(t), base64.StdEncoding.EncodeToString
	key, token := s.Bundle().Certs.K8s.Key, s.Bundle().TrustdInfo.Token
	keyLine := strings.Split(string(key), "\n")[1]
	// Each value is paired with a part of it that must not be shown.
	values := [][2]string{
		{"join with " + token + " now", token},
		{encode(key), encode(key)[60:100]},
		{"key: |\n  " + strings.ReplaceAll(string(key), "\n", "\n  "), keyLine},
		{"only " + keyLine, keyLine},
		{"login hunter2-registry", "hunter2"},
	}
	for _, prefix := range []string{"user:", "user1:", "user12:"} {
		text := encode([]byte(prefix + token + "!"))
		values = append(values, [2]string{text, text[12:32]})
	}
	in := input(cloudv1.RoleControlPlane)
	in.Patches = []string{secretPatches[0], fmt.Sprintf("machine: {nodeAnnotations: {%q: name}}", token)}
	full, err := talos.Generate(in, s)
	if err != nil {
		t.Fatal(err)
	}
	for i, v := range values {
		in.Patches = append(in.Patches, fmt.Sprintf("machine: {nodeAnnotations: {a%d: %q}}", i, v[0]))
	}
	shown, err := talos.Redacted(in, s)
	if err != nil {
		t.Fatal(err)
	}
	redactor := talos.NewRedactor(full)
	for _, v := range values {
		if strings.Contains(string(shown), v[1]) || strings.Contains(redactor.Redact(v[0]), v[1]) {
			t.Errorf("%q is shown", v[0])
		}
	}
	in.Patches = append(in.Patches, fmt.Sprintf("machine: {nodeLabels: {%q: x}}", "not valid "+token))
	if _, err := talos.Generate(in, s); err == nil || strings.Contains(err.Error(), token) || !strings.Contains(err.Error(), "[secret]") {
		t.Errorf("got %v", err)
	}
}

func TestManifestSecretsBehindAliases(t *testing.T) {
	in := input(cloudv1.RoleControlPlane)
	in.Patches = []string{`cluster: {inlineManifests: [{name: a, contents: "{x: &k Secret, kind: *k, data: {a: hunter2}}"}]}`}
	if shown, err := talos.Redacted(in, nil); err != nil || strings.Contains(string(shown), "hunter2") {
		t.Errorf("%v\n%s", err, shown)
	}
}
