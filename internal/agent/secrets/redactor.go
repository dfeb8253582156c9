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

// Add registers each line of value in its plain, quoted and URL-escaped forms.
func (r *Redactor) Add(value string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	before := len(r.values)
	for line := range strings.Lines(value) {
		line = strings.TrimSpace(line)
		quoted := strings.NewReplacer(`\`, `\\`, `"`, `\"`).Replace(line)
		for _, form := range []string{line, quoted, url.PathEscape(line), url.QueryEscape(line), urlEncode(line), strings.Trim(strconv.Quote(line), `"`)} {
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
