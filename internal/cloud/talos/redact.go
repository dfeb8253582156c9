package talos

import (
	"encoding/base64"
	"errors"
	"slices"
	"strconv"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
)

const redacted = "[secret]"

// Redactor removes a machine configuration's secrets from text, such as an error from a machine.
type Redactor struct {
	// replacer is nil if the configuration could not be parsed, so its secrets are unknown.
	replacer *strings.Replacer
}

// NewRedactor returns a Redactor for the secrets in config and any extra values.
func NewRedactor(config []byte, extra ...string) *Redactor {
	cfg, err := load(config)
	if err != nil {
		return &Redactor{}
	}
	return redactorOf(cfg, extra...)
}

func redactorOf(cfg config.Provider, extra ...string) *Redactor {
	placeholder := func(string) string { return redacted }
	_, secrets, words, err := configRedactor{placeholder: placeholder}.redactFields(cfg)
	if err != nil {
		return &Redactor{}
	}
	const minLength = 4 // an error can quote any field, so even words are removed
	values := encodings(slices.Concat(secrets, words, extra), minLength)
	return &Redactor{replacer: replacerOf(values, placeholder)}
}

// Redact returns text with each secret replaced.
func (r *Redactor) Redact(text string) string {
	if r.replacer == nil {
		return "(redacted because the machine configuration could not be parsed)"
	}
	return r.replacer.Replace(text)
}

// redactError removes the secrets in cfg from err, which may quote any part of it.
func redactError(cfg config.Provider, err error) error {
	return errors.New(truncate(redactorOf(cfg).Redact(err.Error()), maxErrorSize))
}

// encodings returns, in order, the forms in which the secrets can occur inside other text: as they
// are, quoted, decoded from base64, encoded as base64, and as the lines of a PEM key.
func encodings(secrets []string, minLength int) (all []string) {
	const minFragment = 12 // a shorter part of a secret could match by chance
	// Booleans are never treated as secrets.
	seen := map[string]bool{"true": true, "false": true}
	add := func(s string, minLength int) {
		if len(s) >= minLength && !seen[s] {
			seen[s] = true
			all = append(all, s)
		}
	}
	for _, secret := range secrets {
		if len(secret) < minLength {
			continue
		}
		forms := []string{secret}
		if raw, err := base64.StdEncoding.DecodeString(secret); err == nil {
			forms = append(forms, string(raw))
		}
		for _, s := range forms {
			quoted := strconv.Quote(s)
			add(s, minLength)
			add(quoted[1:len(quoted)-1], max(minLength, minFragment))
			add(base64.StdEncoding.EncodeToString([]byte(s)), minLength)
			// Inside longer base64 text, the encoding depends on the offset modulo 3.
			for skip := range min(3, len(s)) {
				rest := s[skip:]
				wholeGroups := rest[:len(rest)-len(rest)%3]
				add(base64.StdEncoding.EncodeToString([]byte(wholeGroups)), minFragment)
			}
			if strings.Contains(s, privateKey) {
				for line := range strings.FieldsSeq(s) {
					add(line, 2*minFragment)
				}
			}
		}
	}
	return all
}

// replacerOf replaces values, preferring the longest match.
func replacerOf(values []string, placeholder func(string) string) *strings.Replacer {
	slices.SortStableFunc(values, func(a, b string) int { return len(b) - len(a) })
	pairs := make([]string, 0, 2*len(values))
	for _, v := range values {
		pairs = append(pairs, v, placeholder(v))
	}
	return strings.NewReplacer(pairs...)
}
