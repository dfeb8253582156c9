// Package events publishes the store's change log to NATS.
//
// Each change is a message on freehold.<kind>.<scope>.<name> in one JetStream stream, in log order.
// The publisher resumes from the stream's last message and makes every publish conditional on the
// previous sequence number, so a crash or lost acknowledgment causes neither gaps nor duplicates.
package events

import (
	"encoding/json"
	"fmt"
	"strings"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// emptyToken stands for an empty scope or name in a subject.
const emptyToken = "_"

// Kind is a kind of object whose changes are published.
type Kind struct {
	// Stored is the kind's name in the store. Name is its name in the API, such as "NodeGroup".
	Stored, Name string
	// Locate returns an object's scope and API name. The default is no scope and the stored name.
	Locate func(*store.Object) (scope, name string)
}

// ScopeFromName locates objects that are stored as "SCOPE/NAME".
func ScopeFromName(o *store.Object) (scope, name string) {
	scope, name, _ = strings.Cut(o.Name, "/")
	return scope, name
}

// ScopeFromLabel locates objects whose scope is the value of a label.
func ScopeFromLabel(label string) func(*store.Object) (scope, name string) {
	return func(o *store.Object) (scope, name string) { return o.Labels[label], o.Name }
}

type message struct {
	subject string
	change  meta.Change
}

// messages returns the messages for one revision.
func messages(kinds map[string]Kind, b store.Batch) []message {
	out := make([]message, 0, len(b.Events))
	for _, e := range b.Events {
		k, ok := kinds[e.Object.Kind]
		if !ok {
			continue
		}
		c := meta.Change{Type: string(e.Type), Kind: k.Name, Name: e.Object.Name, UID: e.Object.UID, Revision: b.Revision}
		if k.Locate != nil {
			c.Scope, c.Name = k.Locate(e.Object)
		}
		out = append(out, message{subject: subject(k.Name, c.Scope, c.Name), change: c})
	}
	if len(out) > 1 {
		for i := range out {
			out[i].change.Part = i + 1
			out[i].change.Parts = len(out)
		}
	}
	return out
}

// marker returns a GAP or BOOKMARK message.
func marker(kind string, revision int64) message {
	return message{subject: subject("log", "", kind), change: meta.Change{Type: kind, Revision: revision}}
}

func subject(kind, scope, name string) string {
	if scope == "" {
		scope = emptyToken
	} else {
		scope = escapeToken(scope)
	}
	return meta.EventStream + "." + strings.ToLower(kind) + "." + scope + "." + escapeToken(name)
}

// escapeToken percent-encodes the bytes that are special in a subject or are not printable ASCII.
func escapeToken(text string) string {
	plain := func(b byte) bool { return b > ' ' && b < 0x7f && !strings.ContainsRune(".*>%", rune(b)) }
	var out strings.Builder
	for i := range len(text) {
		if plain(text[i]) {
			out.WriteByte(text[i])
		} else {
			fmt.Fprintf(&out, "%%%02X", text[i])
		}
	}
	switch t := out.String(); t {
	case "":
		return emptyToken
	case emptyToken:
		return "%5F"
	default:
		return t
	}
}

// position identifies the last change in a stream.
type position struct {
	revision    int64
	part, parts int
}

func parsePosition(data []byte) (position, error) {
	var c meta.Change
	if err := json.Unmarshal(data, &c); err != nil || c.Type == "" || c.Revision < 0 {
		return position{}, fmt.Errorf("not a Freehold change event: %.100q", data)
	}
	return position{revision: c.Revision, part: c.Part, parts: c.Parts}, nil
}

// resume returns the revision to watch from, and the number of messages of the first batch that are
// already published.
func (p position) resume() (since int64, skip int) {
	partlyPublished := p.part < p.parts
	switch {
	case p.revision == 0 || (partlyPublished && p.revision == 1):
		// A watch from revision 0 would start with a snapshot instead of the log.
		return store.Oldest, p.part
	case partlyPublished:
		return p.revision - 1, p.part
	}
	return p.revision, 0
}
