package publishers

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/kernel/download"
)

const (
	officialPrefix   = "siderolabs/"
	maxResponseBytes = 4 << 20
)

// Schematic is a customization of Talos that the Image Factory builds.
type Schematic struct {
	// Extensions may omit the prefix of the official ones. Their order does not matter.
	Extensions []string
	KernelArgs []string
}

// IsZero reports whether s customizes nothing.
func (s Schematic) IsZero() bool { return len(s.Extensions) == 0 && len(s.KernelArgs) == 0 }

// ID returns the ID that the Image Factory gives s.
func (s Schematic) ID() string { return fmt.Sprintf("%x", sha256.Sum256(s.encode())) }

// encode returns the exact text that the Image Factory hashes.
func (s Schematic) encode() []byte {
	customization := map[string]any{}
	if len(s.KernelArgs) > 0 {
		customization["extraKernelArgs"] = s.KernelArgs
	}
	var names []string
	for _, name := range s.Extensions {
		names = append(names, qualify(name))
	}
	if len(names) > 0 {
		slices.Sort(names)
		customization["systemExtensions"] = map[string]any{"officialExtensions": slices.Compact(names)}
	}
	text, _ := yaml.Marshal(map[string]any{"customization": customization}) // Strings always marshal.
	return text
}

func qualify(extension string) string {
	if strings.Contains(extension, "/") {
		return extension
	}
	return officialPrefix + extension
}

// UnknownExtensionError means that a Talos version lacks an extension.
type UnknownExtensionError struct {
	Name, Version string
	// Available lists the extensions of that version.
	Available []string
}

func (e *UnknownExtensionError) Error() string {
	const enough = 4 // letters that make two names similar
	name := strings.TrimPrefix(e.Name, officialPrefix)
	start := name[:min(len(name), enough)]
	similar := slices.DeleteFunc(slices.Clone(e.Available), func(other string) bool { return !strings.Contains(other, start) })
	if len(similar) > 0 {
		return fmt.Sprintf("Talos %s has no extension %s; did you mean %s?", e.Version, e.Name, strings.Join(similar, " or "))
	}
	return fmt.Sprintf("Talos %s has no extension %s; it has %s", e.Version, e.Name, strings.Join(e.Available, ", "))
}

// CheckExtensions returns an [*UnknownExtensionError] unless the Talos version has all extensions of s.
func (m Mirror) CheckExtensions(ctx context.Context, version string, s Schematic) error {
	if len(s.Extensions) == 0 {
		return nil
	}
	var official []struct{ Name string }
	if err := m.callFactory(ctx, http.MethodGet, "/version/v"+version+"/extensions/official", nil, &official); err != nil {
		return fmt.Errorf("list the extensions of Talos %s: %w; %s", version, err, m.Remedy())
	}
	var available []string
	for _, extension := range official {
		available = append(available, strings.TrimPrefix(extension.Name, officialPrefix))
	}
	for _, name := range s.Extensions {
		if !slices.Contains(available, strings.TrimPrefix(name, officialPrefix)) {
			return &UnknownExtensionError{Name: name, Version: version, Available: available}
		}
	}
	return nil
}

// Register sends s to the Image Factory, which builds only the schematics that it knows. A mirror that
// only serves files is assumed to have the images already.
func (m Mirror) Register(ctx context.Context, s Schematic) error {
	var created struct{ ID string }
	err := m.callFactory(ctx, http.MethodPost, "/schematics", s.encode(), &created)
	status, refused := errors.AsType[*download.StatusError](err)
	readOnly := refused && slices.Contains([]int{http.StatusNotFound, http.StatusMethodNotAllowed, http.StatusNotImplemented}, status.Code)
	switch {
	case readOnly && m != "":
		return nil
	case err != nil:
		return fmt.Errorf("register the schematic: %w; %s", err, m.Remedy())
	case created.ID != s.ID():
		return fmt.Errorf("the Image Factory calls the schematic %.64q instead of %q; use that ID in place of the names", created.ID, s.ID())
	}
	return nil
}

func (m Mirror) callFactory(ctx context.Context, method, path string, body []byte, out any) error {
	req, err := http.NewRequestWithContext(ctx, method, m.factory()+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	if body != nil {
		req.Header.Set("Content-Type", "application/yaml")
	}
	transport := download.NewTransport(0)
	transport.DisableKeepAlives = true
	resp, err := download.NewClient(transport).Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusCreated {
		return fmt.Errorf("%s: %w", req.URL, &download.StatusError{Code: resp.StatusCode})
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxResponseBytes)).Decode(out); err != nil {
		return fmt.Errorf("decode %s: %w", req.URL, err)
	}
	return nil
}
