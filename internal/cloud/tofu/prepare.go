package tofu

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/rest"
)

// cliConfig returns the OpenTofu CLI configuration. If mirror is set, it is the only source of
// providers.
func cliConfig(mirror string) (string, error) {
	const always = "disable_checkpoint = true\n"
	if mirror == "" {
		return always, nil
	}
	mirror, err := fspath.Abs(mirror)
	if err != nil {
		return "", fmt.Errorf("--provider-mirror: %w", err)
	}
	if info, err := os.Stat(mirror); err != nil || !info.IsDir() {
		return "", fmt.Errorf("--provider-mirror: %s is not a directory", mirror)
	}
	// OpenTofu parses this file as HCL 1, which treats "${" specially but has no escape for it.
	quoted := strings.ReplaceAll(strconv.Quote(mirror), "$", `\u0024`)
	return always + "provider_installation {\n  filesystem_mirror {\n    path = " + quoted + "\n  }\n}\n", nil
}

// bareBackend is a configuration that has a state backend and nothing else.
const bareBackend = `{"terraform":{"backend":{"http":{}}}}`

// Prepare creates a template under root and returns its path. The template is a working directory
// initialized for just the HTTP backend. [Pull] runs in it, and tenants without external providers
// copy it instead of running "tofu init". mirror is an optional filesystem mirror that replaces the
// provider registry.
func Prepare(ctx context.Context, root string, b Binary, mirror string) (template string, err error) {
	template = Template(root, b)
	if err := os.MkdirAll(template, 0o700); err != nil {
		return "", fmt.Errorf("create OpenTofu template: %w", err)
	}
	config, err := cliConfig(mirror)
	if err != nil {
		return "", err
	}
	// Skip needless writes, so that the server can start on a full disk.
	rc := filepath.Join(root, "tofurc")
	if current, err := os.ReadFile(rc); err != nil || string(current) != config {
		if err := atomicfile.Write(rc, []byte(config), 0o600); err != nil {
			return "", fmt.Errorf("write OpenTofu CLI configuration: %w", err)
		}
	}
	if initialized(template) {
		return template, nil
	}
	// Remove the output of an interrupted init, which tofu would treat as complete.
	if err := os.RemoveAll(filepath.Dir(backendFile(template))); err != nil {
		return "", fmt.Errorf("remove incomplete OpenTofu template: %w", err)
	}
	if err := atomicfile.Write(filepath.Join(template, "main.tf.json"), []byte(bareBackend), 0o600); err != nil {
		return "", fmt.Errorf("create OpenTofu template: %w", err)
	}
	// init queries the backend, so serve an empty one.
	l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return "", fmt.Errorf("serve a backend for tofu init: %w", err)
	}
	empty := rest.NewServer(http.NotFoundHandler(), rest.ServeOptions{})
	go func() { _ = empty.Serve(l) }()
	defer empty.Close() //nolint:errcheck // nothing to flush
	cmd := exec.CommandContext(ctx, b.Path, "init", "-input=false", "-no-color")
	cmd.Dir = template
	cmd.Env = environment{CLIConfig: rc, Backend: "http://" + l.Addr().String(), Passphrase: "no state is read here"}.list()
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("tofu init in %s: %w: %s", template, err, bytes.TrimSpace(out))
	}
	created, err := os.ReadFile(backendFile(template))
	if err != nil {
		return "", fmt.Errorf("tofu init in %s: %w", template, err)
	}
	// tofu does not fsync the file, so rewrite it durably.
	if err := atomicfile.Write(backendFile(template), created, 0o600); err != nil {
		return "", fmt.Errorf("sync OpenTofu template: %w", err)
	}
	return template, restrictPermissions(template)
}

// Template returns the path of the template that [Prepare] creates.
func Template(root string, b Binary) string { return filepath.Join(root, "template-"+b.Version) }

// Prepared reports whether the files that [Prepare] created for template still exist.
func Prepared(template string) bool {
	_, err := os.Stat(rcFile(template))
	return err == nil && initialized(template)
}

// initialized reports whether the template's backend file is complete.
func initialized(template string) bool {
	raw, err := os.ReadFile(backendFile(template))
	var v struct {
		Backend struct {
			Type string `json:"type"`
		} `json:"backend"`
	}
	return err == nil && json.Unmarshal(raw, &v) == nil && v.Backend.Type == "http"
}

// restrictPermissions makes everything under dir accessible only to its owner.
func restrictPermissions(dir string) error {
	return filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir():
			return os.Chmod(path, 0o700)
		case d.Type().IsRegular():
			return os.Chmod(path, 0o600)
		}
		return nil
	})
}

func backendFile(work string) string { return filepath.Join(work, ".terraform", "terraform.tfstate") }

func rcFile(template string) string { return filepath.Join(filepath.Dir(template), "tofurc") }

// requirements is the part of a configuration that "tofu init" depends on.
type requirements struct {
	Terraform struct {
		Required map[string]struct {
			Source  string `json:"source"`
			Version string `json:"version"`
		} `json:"required_providers"`
	} `json:"terraform"`
}

// hasExternal reports whether the configuration requires a provider that is not built in.
func (n requirements) hasExternal(providers Providers) bool {
	for _, r := range n.Terraform.Required {
		if _, builtin := providers[SourceAddress(r.Source)]; !builtin {
			return true
		}
	}
	return false
}

// initialize prepares the working directory for config, running "tofu init" only if necessary.
func (s *supervisor) initialize(ctx context.Context, config []byte) error {
	var n requirements
	if err := json.Unmarshal(config, &n); err != nil {
		return fmt.Errorf("read the configuration: %w", err)
	}
	if !n.hasExternal(s.providers) {
		return s.copyTemplate()
	}
	raw, err := json.Marshal(n)
	if err != nil {
		return fmt.Errorf("encode provider requirements: %w", err)
	}
	installation, err := os.ReadFile(rcFile(s.req.Template))
	if err != nil {
		return fmt.Errorf("read OpenTofu CLI configuration: %w", err)
	}
	// The marker holds a hash of the inputs of the last successful init. Skip init if they are unchanged.
	sum := sha256.Sum256(slices.Concat(raw, []byte(s.req.Template), installation))
	want := hex.EncodeToString(sum[:])
	marker := filepath.Join(s.dir.work(), ".terraform", "freehold-ready")
	if have, err := os.ReadFile(marker); err == nil && string(have) == want {
		return nil
	}
	if _, err := s.tofu(ctx, nil, "init", "-input=false", "-no-color"); err != nil {
		return err
	}
	return atomicfile.Write(marker, []byte(want), 0o600)
}

// copyTemplate is a faster equivalent of "tofu init" for configurations without external providers.
func (s *supervisor) copyTemplate() error {
	want, err := os.ReadFile(backendFile(s.req.Template))
	if err != nil {
		return fmt.Errorf("%w: read template: %w", errNotStarted, err)
	}
	file := backendFile(s.dir.work())
	if have, err := os.ReadFile(file); err == nil && bytes.Equal(have, want) {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return fmt.Errorf("copy OpenTofu template: %w", err)
	}
	if err := os.Remove(filepath.Join(s.dir.work(), ".terraform.lock.hcl")); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("remove stale provider lock file: %w", err)
	}
	return replaceFile(file, want)
}

// SourceAddress qualifies a provider source with OpenTofu's default host and namespace.
func SourceAddress(source string) string {
	switch strings.Count(source, "/") {
	case 0:
		return "registry.opentofu.org/hashicorp/" + source
	case 1:
		return "registry.opentofu.org/" + source
	}
	return source
}
