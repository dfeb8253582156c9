// Package spelling suggests corrections for misspelled names.
package spelling

import (
	"strings"

	"github.com/agnivade/levenshtein"
)

// Closest returns the first of the candidates that need the fewest edits to become word, ignoring case.
// It returns "" if all need more than maxEdits.
func Closest(word string, candidates []string, maxEdits int) string {
	word = strings.ToLower(word)
	best := ""
	for _, candidate := range candidates {
		if len(word) > len(candidate)+maxEdits {
			continue // This bounds the work for untrusted input.
		}
		if edits := levenshtein.ComputeDistance(word, strings.ToLower(candidate)); edits <= maxEdits {
			best = candidate
			maxEdits = edits - 1
		}
	}
	return best
}
