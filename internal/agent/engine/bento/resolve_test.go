package bento

import (
	"context"
	"errors"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// Components receive secret values verbatim.
func TestSecretsAreEscaped(t *testing.T) {
	for _, value := range []string{
		"plain", "with: colon # and hash", "\"quoted\" 'twice'", "two\nlines", "${HOME}", "${HOME:x}", "- a", "0123", "true", "ünïcode\t", "*a &b !c",
	} {
		content := "input: {generate: {mapping: 'root = {}'}}\noutput:\n  file:\n    path: ${secret:v}\n"
		resolved, err := resolve(content, func(string) (string, error) { return value, nil })
		if err != nil {
			t.Errorf("%q: %v", value, err)
			continue
		}
		// Benthos expands variables before it parses the YAML.
		env, err := environment()
		if err != nil {
			t.Fatal(err)
		}
		b := env.NewStreamBuilder()
		b.SetEnvVarLookupFunc(func(string) (string, bool) { return "LEAKED", true })
		if err := b.SetYAML(resolved); err != nil {
			t.Errorf("%q: %v\n%s", value, err, resolved)
			continue
		}
		text, err := b.AsYAML()
		if err != nil {
			t.Fatal(err)
		}
		var got struct {
			Output struct {
				File struct{ Path string }
			}
		}
		if err := yaml.Unmarshal([]byte(text), &got); err != nil || got.Output.File.Path != value {
			t.Errorf("%q arrived as %q, %v", value, got.Output.File.Path, err)
		}
	}
}

func TestSecretWithExpressionIsRejected(t *testing.T) {
	for _, value := range []string{`${!env("X")}`, "${X|base64}"} {
		_, err := resolve("a: ${secret:v}", func(string) (string, error) { return value, nil })
		var failed *engine.Error
		if !errors.As(err, &failed) || failed.Failure.Code != "secret_missing" {
			t.Errorf("%q: %v", value, err)
		}
	}
}

func TestNumericSecret(t *testing.T) {
	resolved, err := resolve("port: ${secret:v}\nname: \"${secret:v}\"", func(string) (string, error) { return "5432", nil })
	if err != nil || resolved != "port: 5432\nname: \"5432\"\n" {
		t.Errorf("%q, %v", resolved, err)
	}
}

func TestResolveWithoutSecrets(t *testing.T) {
	const content = "a:   b # comment\n"
	if got, err := resolve(content, nil); err != nil || got != content {
		t.Errorf("%q, %v", got, err)
	}
	lint := func(_ context.Context, content string) ([]hubv1.Lint, error) { return Lint(content), nil }
	if err := New(Config{Lint: lint}).Check(context.Background(), engine.Spec{Content: content}); err == nil {
		t.Error("Check accepted an invalid pipeline")
	}
}

func TestResolveLimitsSize(t *testing.T) {
	secret := strings.Repeat("\x01", maxResolved/4) // each byte is escaped as four
	out, err := resolve("a: ${secret:x}", func(string) (string, error) { return secret, nil })
	if err == nil || !strings.Contains(err.Error(), "exceeds 16 MiB") {
		t.Errorf("got %d bytes, %v", len(out), err)
	}
}
