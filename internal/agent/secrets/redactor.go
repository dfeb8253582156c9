package secrets

import (
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// Redactor removes secret values from logs and errors, which often quote invalid input. It is safe
// for concurrent use.
type Redactor struct {
	mu       sync.RWMutex
	values   []string
	replacer *strings.Replacer
}

const (
	placeholder = "•••"
	// minRedactedLen exempts shorter values, which would match ordinary text.
	minRedactedLen = 4
)

// Track wraps get so that every value it returns is redacted from then on.
func (r *Redactor) Track(get func(name string) (string, error)) func(name string) (string, error) {
	return func(name string) (string, error) {
		value, err := get(name)
		if err == nil {
			r.Add(value)
		}
		return value, err
	}
}

// Add registers each line of value for redaction, in all the [forms] in which an error might quote it.
func (r *Redactor) Add(value string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	before := len(r.values)
	for line := range strings.Lines(value) {
		for _, form := range forms(strings.TrimSpace(line)) {
			if len(form) >= minRedactedLen && !slices.Contains(r.values, form) {
				r.values = append(r.values, form)
			}
		}
	}
	if len(r.values) == before {
		return
	}
	// Match the longest value first, in case one contains another.
	slices.SortFunc(r.values, func(a, b string) int { return len(b) - len(a) })
	pairs := make([]string, 0, 2*len(r.values))
	for _, v := range r.values {
		pairs = append(pairs, v, placeholder)
	}
	r.replacer = strings.NewReplacer(pairs...)
}

// forms returns the ways in which line may appear in an error: verbatim, quoted and URL-escaped. It
// includes the fragments that url.Parse quotes when a URL contains an unescaped password.
func forms(line string) []string {
	beforeFragment, _, _ := strings.Cut(line, "#")
	var all []string
	for _, s := range []string{line, beforeFragment} {
		all = append(all, s, strings.NewReplacer(`\`, `\\`, `"`, `\"`).Replace(s), strings.Trim(strconv.Quote(s), `"`))
	}
	all = append(all, url.PathEscape(line), url.QueryEscape(line), urlEncode(line), (&url.URL{Path: line}).EscapedPath())
	// If a password contains a character such as "/", url.Parse takes the text before that character
	// for a port, and quotes it in the error. Provoke that error to learn the text.
	address := line
	if !strings.Contains(line, "://") {
		address = "scheme://user:" + line + "@host"
	}
	if _, err := url.Parse(address); err != nil {
		if _, port, ok := strings.Cut(err.Error(), `: invalid port ":`); ok {
			all = append(all, ":"+strings.TrimSuffix(port, `" after host`))
		}
	}
	return all
}

// Redact replaces all tracked values in text.
func (r *Redactor) Redact(text string) string {
	r.mu.RLock()
	replacer := r.replacer
	r.mu.RUnlock()
	if replacer == nil {
		return text
	}
	return replacer.Replace(text)
}
