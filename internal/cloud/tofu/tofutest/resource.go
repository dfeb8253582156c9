// Package tofutest defines a test resource backed by a file, so that tests can see what a run did
// regardless of its state. Package fakeprovider implements the resource for the real OpenTofu. The
// command in double is a fast fake of OpenTofu itself.
package tofutest

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"time"
)

// The test provider's short and fully qualified source addresses.
const (
	Source  = "freehold/fake"
	Address = "registry.opentofu.org/freehold/fake"
)

// Thing is a test resource: a file that contains Text. Changing Kind forces replacement.
type Thing struct {
	Text   string `json:"text,omitempty"`
	Kind   string `json:"kind,omitempty"`
	Secret string `json:"secret,omitempty"`
	// Delay slows creation, in milliseconds. Hang blocks it forever, ignoring cancellation. Fail
	// makes it fail with the given message.
	Delay int    `json:"delay_ms,omitempty"`
	Hang  bool   `json:"hang,omitempty"`
	Fail  string `json:"fail,omitempty"`
}

// AddressOf returns the resource address for key.
func AddressOf(key string) string { return fmt.Sprintf("fake_thing.t[%q]", key) }

// Resources returns the resource block that creates things in dir.
func Resources(dir string, things map[string]Thing) map[string]map[string]any {
	all := map[string]any{}
	for key, t := range things {
		raw, _ := json.Marshal(t)
		each := map[string]any{"text": nil, "kind": nil, "delay_ms": nil, "hang": nil, "fail": nil, "secret": nil}
		var given map[string]any
		_ = json.Unmarshal(raw, &given)
		maps.Copy(each, given)
		each["path"] = filepath.Join(dir, key)
		all[key] = each
	}
	return map[string]map[string]any{"fake_thing": {"t": map[string]any{
		"for_each": all, "path": "${each.value.path}", "text": "${each.value.text}", "kind": "${each.value.kind}",
		"delay_ms": "${each.value.delay_ms}", "hang": "${each.value.hang}", "fail": "${each.value.fail}",
		"secret": "${each.value.secret}",
	}}}
}

// Config returns a configuration that creates things in dir, with the given terraform.encryption
// block.
func Config(dir string, things map[string]Thing, encryption map[string]any) []byte {
	raw, err := json.Marshal(map[string]any{
		"terraform": map[string]any{
			"backend": map[string]any{"http": map[string]any{}}, "encryption": encryption,
			"required_providers": map[string]any{"fake": map[string]any{"source": Source}},
		},
		"resource": Resources(dir, things),
	})
	if err != nil {
		panic("encode a configuration of strings and maps: " + err.Error())
	}
	return raw
}

// FailureSummary is the diagnostic summary for a [Thing] with Fail set.
const FailureSummary = "Injected failure"

// Create writes a test resource's file after a delay.
func Create(ctx context.Context, path, text string, delay time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(delay):
	}
	return os.WriteFile(path, []byte(text), 0o600)
}
