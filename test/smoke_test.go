package test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/clientcmd"

	"freehold.dev/freehold/internal/testkit/wait"
)

// TestSmokeTenant creates a tenant with real OpenTofu, uses its kubeconfig, and deletes it.
func TestSmokeTenant(t *testing.T) {
	s := startSandbox(t, t.TempDir())
	s.cli(t, "create", "tenant", "prod", "--control-planes", "1", "--workers", "1", "--wait", "--timeout", "2m")
	kubeconfig := filepath.Join(s.home, "kubeconfig")
	s.cli(t, "kubeconfig", "prod", "--file", kubeconfig)
	config, err := clientcmd.BuildConfigFromFlags("", kubeconfig)
	if err != nil {
		t.Fatal(err)
	}
	nodes, err := corev1.NewForConfigOrDie(config).Nodes().List(t.Context(), metav1.ListOptions{})
	if err != nil || len(nodes.Items) != 2 {
		t.Fatalf("list nodes: got %v, %v; want 2 nodes", nodes, err)
	}
	s.cli(t, "delete", "tenant", "prod", "--timeout", "2m")
	if out := s.cli(t, "get", "machines"); strings.Contains(out, "prod") {
		t.Errorf("machines still belong to the deleted tenant:\n%s", out)
	}
	s.Terminate()
}

// TestSmokeStream runs a pipeline on the sandbox's node and reads its output.
func TestSmokeStream(t *testing.T) {
	s := startSandbox(t, t.TempDir())
	config, output := filepath.Join(s.home, "hello.yaml"), filepath.Join(s.home, "hello.txt")
	pipeline := fmt.Appendf(nil, `
input: {generate: {interval: 100ms, mapping: 'root = "hello".uppercase()'}}
output: {file: {path: %q, codec: lines}}
`, output)
	if err := os.WriteFile(config, pipeline, 0o600); err != nil {
		t.Fatal(err)
	}
	s.cli(t, "run", "stream", "hello", "--node", "local", "-f", config, "--wait", "--timeout", wait.Timeout.String())
	wait.Until(t, "a message in "+output, func() ([]byte, bool) {
		data, _ := os.ReadFile(output)
		return data, bytes.HasPrefix(data, []byte("HELLO\n"))
	})
	if code := s.Terminate(); code != 0 {
		t.Errorf("exit code %d after SIGTERM, want 0", code)
	}
}
