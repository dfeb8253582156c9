package summary

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"k8s.io/apimachinery/pkg/util/sets"
	kjson "sigs.k8s.io/json"

	"freehold.dev/freehold/api/meta"
)

// Limits on the message of a Changed event.
const (
	maxShownFields = 5
	maxShownValue  = 48
)

// state is the part of an object whose changes are events.
type state struct {
	meta.Summary
	// declared holds the labels and the fields of the desired state, by their dotted paths.
	declared map[string]fieldValue
	// generation reveals changes to secret fields.
	generation fieldValue
}

// fieldValue holds a short value as JSON, or the digest of another.
type fieldValue struct{ text, digest string }

// newState returns the state for the results of [Source.Summarize].
func newState(source *Source, s *meta.Summary, value any) (*state, error) {
	encoded, err := json.Marshal(value)
	if err != nil {
		return nil, fmt.Errorf("encode %s %q: %w", s.Kind, s.Name, err)
	}
	var data any
	if err := kjson.UnmarshalCaseSensitivePreserveInts(encoded, &data); err != nil {
		return nil, fmt.Errorf("decode %s %q: %w", s.Kind, s.Name, err)
	}
	out := &state{Summary: *s, declared: map[string]fieldValue{}, generation: valueOf(meta.FieldAt(data, source.Generation))}
	for _, path := range source.Declared {
		out.declare(path, meta.FieldAt(data, path))
	}
	for name, label := range s.Labels {
		out.declare("label "+name, label)
	}
	return out, nil
}

func (s *state) declare(path string, value any) {
	switch value := value.(type) {
	case nil:
	case map[string]any:
		for name, field := range value {
			s.declare(path+"."+name, field)
		}
	default:
		s.declared[path] = valueOf(value)
	}
}

func valueOf(value any) fieldValue {
	encoded, _ := json.Marshal(value) // it was decoded from JSON
	if len(encoded) <= maxShownValue && value != meta.Redacted {
		return fieldValue{text: string(encoded)}
	}
	digest := sha256.Sum256(encoded)
	return fieldValue{digest: string(digest[:])}
}

// note is an event without its object and time.
type note struct{ eventType, reason, message string }

// notesOf returns the events of a change. A state is nil if the object does not exist in it. Most
// writes, such as heartbeats and progress reports, have no events.
func notesOf(before, after *state) (notes []note) {
	switch {
	case before == nil && after == nil:
		return nil
	case after == nil:
		return []note{{meta.EventNormal, "Deleted", "the object was deleted"}}
	case before == nil:
		notes = append(notes, note{meta.EventNormal, "Created", "the object was created"})
		if needsAttention(after.Health) {
			notes = append(notes, after.healthNote())
		}
		return notes
	}
	if message := describeChanges(before, after); message != "" {
		notes = append(notes, note{meta.EventNormal, "Changed", message})
	}
	switch {
	case after.Host == "" || after.Host == before.Host:
	case before.Host == "":
		notes = append(notes, note{meta.EventNormal, "Scheduled", "placed on host " + after.Host})
	case after.FailedOverAt.After(before.FailedOverAt):
		notes = append(notes, note{meta.EventWarning, "FailedOver", "failed over from host " + before.Host + " to " + after.Host})
	default:
		notes = append(notes, note{meta.EventNormal, "Moved", "moved from host " + before.Host + " to " + after.Host})
	}
	if healthIsNews(before, after) {
		notes = append(notes, after.healthNote())
	}
	return notes
}

var numbers = regexp.MustCompile(`\b\d[\w.]*`)

func healthIsNews(before, after *state) bool {
	saysNothing := after.Reason == meta.ReasonReconciling || (after.Message == "" && after.Reason != "Deleting")
	switch {
	case after.Health == meta.HealthProgressing && saysNothing:
		return false // such a step follows every change
	case before.Health != after.Health || before.Reason != after.Reason:
		return true
	}
	// A problem can get another cause, but a new count or duration is not one.
	return needsAttention(after.Health) && numbers.ReplaceAllString(before.Message, "") != numbers.ReplaceAllString(after.Message, "")
}

func (s *state) healthNote() note {
	n := note{meta.EventNormal, camelCase(cmp.Or(s.Reason, string(s.Health))), cmp.Or(s.Message, "health is now "+string(s.Health))}
	if needsAttention(s.Health) {
		n.eventType = meta.EventWarning
	}
	return n
}

// camelCase spells a reason such as in_sync like those of conditions.
func camelCase(reason string) string {
	var b strings.Builder
	for word := range strings.FieldsFuncSeq(reason, func(r rune) bool { return r == '_' }) {
		letters := []rune(word)
		letters[0] = unicode.ToUpper(letters[0])
		b.WriteString(string(letters))
	}
	return b.String()
}

// describeChanges returns how the labels and the desired state differ, or "".
func describeChanges(before, after *state) string {
	var changes []string
	for path := range sets.KeySet(before.declared).Union(sets.KeySet(after.declared)) {
		switch value, isSet := after.declared[path]; {
		case value == before.declared[path]:
		case !isSet:
			changes = append(changes, path+" cleared")
		case value.text == "":
			changes = append(changes, path+" changed")
		default:
			changes = append(changes, path+" set to "+value.text)
		}
	}
	if len(changes) == 0 && before.generation != after.generation {
		return "the desired state changed"
	}
	slices.Sort(changes)
	if more := len(changes) - maxShownFields; more > 0 {
		changes = append(changes[:maxShownFields], fmt.Sprintf("and %d more", more))
	}
	return strings.Join(changes, ", ")
}
