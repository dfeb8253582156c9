package secrets

import (
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// reference matches ${secret:name}. The closing brace is optional so that CheckReferences can report
// an unterminated reference.
var reference = regexp.MustCompile(`\$\{secret:([^}]*)\}?`)

// urlSuffix follows the name in a reference whose value is percent-encoded.
const urlSuffix = "|url"

// urlEncode returns a form of s that is valid in any part of a URL.
func urlEncode(s string) string { return strings.ReplaceAll(url.QueryEscape(s), "+", "%20") }

// HasReference reports whether text refers to a secret.
func HasReference(text string) bool { return strings.Contains(text, "${secret:") }

// CheckReferences returns an error if text contains a malformed secret reference.
func CheckReferences(text string) error {
	var errs []error
	for _, m := range reference.FindAllStringSubmatch(text, -1) {
		if !strings.HasSuffix(m[0], "}") || !validName(strings.TrimSuffix(m[1], urlSuffix)) {
			errs = append(errs, fmt.Errorf("invalid secret reference %q: use ${secret:name} or ${secret:name|url}, "+
				"where name consists of letters, digits, '.', '_' and '-'", m[0]))
		}
	}
	return errors.Join(errs...)
}

// Expand replaces secret references with their values. It returns an [*engine.Error] on failure.
func Expand(text string, resolve func(name string) (string, error)) (string, error) {
	if err := CheckReferences(text); err != nil {
		return "", engine.InvalidConfig("%v", err)
	}
	var failed error
	expanded := reference.ReplaceAllStringFunc(text, func(match string) string {
		if failed != nil {
			return ""
		}
		name, encode := strings.CutSuffix(reference.FindStringSubmatch(match)[1], urlSuffix)
		value, err := resolve(name)
		if errors.Is(err, errTooLarge) {
			failed = engine.InvalidConfig("%v", err)
		} else if err != nil {
			// Transient, so that the stream starts once an operator adds the secret.
			failed = engine.Errorf(hubv1.ClassTransient, hubv1.CodeSecretMissing, "read secret %q: %v", name, err)
		}
		if encode {
			return urlEncode(value)
		}
		return value
	})
	if failed != nil {
		return "", failed
	}
	return expanded, nil
}

// maxExpansion limits the bytes that secret references add to one config.
const maxExpansion = 4 << 20

var errTooLarge = fmt.Errorf("secret references expand to more than %d MiB", maxExpansion>>20)

// Limit wraps get so that it fails once the values add up to more than maxExpansion bytes. A config
// could otherwise repeat a reference until it fills the agent's memory. Use the result for one config
// only; it is not safe for concurrent use.
func Limit(get func(name string) (string, error)) func(name string) (string, error) {
	total := 0
	return func(name string) (string, error) {
		value, err := get(name)
		total += len(value)
		if total > maxExpansion {
			return "", errTooLarge
		}
		return value, err
	}
}
