package delivery

import (
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

const (
	redacted = "[redacted]"
	// longPart is the length from which a part of a URL is redacted even inside a word.
	longPart = 6
	maxError = 400
)

var (
	anyURL = regexp.MustCompile(`\w+://[^\s"]+`)
	isWord = regexp.MustCompile(`^\w(.*\w)?$`)
	// switches are the values of boolean options. They are common words, and no secrets.
	switches = []string{"yes", "no", "true", "false"}
)

// redact returns the text of err on one line, without any URL or any part of rawURL. Services put secrets
// in every part, including the host, and both the library and the service quote them in errors.
func redact(err error, rawURL string) error {
	text := anyURL.ReplaceAllString(err.Error(), redacted)
	patterns := []string{regexp.QuoteMeta(redacted)}
	for _, part := range partsOf(rawURL) {
		pattern := regexp.QuoteMeta(strings.ToValidUTF8(part, "\uFFFD"))
		if len(part) < longPart && isWord.MatchString(part) {
			pattern = `\b` + pattern + `\b`
		}
		patterns = append(patterns, pattern)
	}
	secrets := regexp.MustCompile(`(?i)` + strings.Join(patterns, "|"))
	text = secrets.ReplaceAllLiteralString(text, redacted)
	return fmt.Errorf("%.*s", maxError, strings.Join(strings.Fields(text), " "))
}

// partsOf returns the parts of a URL, both encoded and decoded, longest first. The URL must be valid.
func partsOf(rawURL string) []string {
	u, _ := url.Parse(rawURL)
	password, _ := u.User.Password()
	parts := []string{u.Host, u.Hostname(), u.User.Username(), password}
	parts = append(parts, strings.Split(u.Path, "/")...)
	for key, values := range u.Query() {
		parts = append(parts, values...)
		if values[0] == "" {
			parts = append(parts, key)
		}
	}
	for _, part := range slices.Clone(parts) {
		quoted := fmt.Sprintf("%q", part)
		parts = append(parts, url.QueryEscape(part), url.PathEscape(part), quoted[1:len(quoted)-1])
		// A service may take a value apart, as in "Bearer TOKEN" or "hook:A-B-C".
		for piece := range strings.FieldsFuncSeq(part, func(r rune) bool { return strings.ContainsRune(" :-,", r) }) {
			if len(piece) >= longPart {
				parts = append(parts, piece)
			}
		}
	}
	parts = slices.DeleteFunc(parts, func(part string) bool {
		return part == "" || part == u.Scheme || slices.Contains(switches, strings.ToLower(part))
	})
	slices.SortFunc(parts, func(a, b string) int { return len(b) - len(a) })
	return parts
}
