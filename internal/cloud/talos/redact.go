package talos

import (
	"encoding/base64"
	"slices"
	"strings"
)

const redacted = "[secret]"

// Redactor removes a machine configuration's secrets from text, such as an error from a machine.
type Redactor struct {
	replacer *strings.Replacer
	// redactAll is set if the configuration could not be parsed, so its secrets are unknown.
	redactAll bool
}

// NewRedactor returns a Redactor for the secrets in config and any extra values.
func NewRedactor(config []byte, extra ...string) *Redactor {
	secrets, ok := secretValues(config)
	secrets = append(secrets, extra...)
	for _, s := range slices.Clone(secrets) {
		if raw, err := base64.StdEncoding.DecodeString(s); err == nil {
			secrets = append(secrets, string(raw))
		}
	}
	slices.SortFunc(secrets, func(a, b string) int { return len(b) - len(a) })
	var pairs []string
	for _, s := range slices.Compact(secrets) {
		if len(s) >= 4 && s != "true" && s != "false" {
			pairs = append(pairs, s, redacted)
		}
	}
	return &Redactor{replacer: strings.NewReplacer(pairs...), redactAll: !ok}
}

// Redact returns text with each secret replaced.
func (r *Redactor) Redact(text string) string {
	if r.redactAll {
		return "(redacted because the machine configuration could not be parsed)"
	}
	return r.replacer.Replace(text)
}

// secretValues returns every value that [Redacted] would replace.
func secretValues(text []byte) (values []string, ok bool) {
	cfg, err := load(text)
	if err != nil {
		return nil, false
	}
	_, err = configRedactor{func(secret string) string {
		values = append(values, secret)
		return redacted
	}}.redact(cfg)
	return values, err == nil
}
