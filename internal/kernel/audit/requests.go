package audit

import (
	"cmp"
	"net/http"
	"strings"

	"freehold.dev/freehold/internal/kernel/rest"
)

// Requests audits the mutations that no transaction records: those that were rejected and those
// that changed no stored object.
type Requests struct {
	// Record receives the entries. It is usually [Recorder.Record].
	Record func(Entry)
	// Kinds maps the name of a collection in a URL path to its kind.
	Kinds map[string]Kind
}

// Kind describes the objects of a collection.
type Kind struct {
	Name string
	// Global is set if names are not qualified by the parent in the path.
	Global bool
}

// Configure returns c with the audit hooks installed.
func (r Requests) Configure(c rest.Config) rest.Config {
	c.OnRejected, c.OnAccepted = r.rejected, r.accepted
	return c
}

func (r Requests) rejected(rejection rest.Rejection) {
	e := r.entry(&rejection.Mutation)
	e.Outcome = Rejected
	e.Code = rest.ReasonOf(rejection.Problem)
	if rejection.Problem.Subject != "" {
		e.Kind = cmp.Or(rejection.Problem.SubjectKind, e.Kind)
		e.Name = rejection.Problem.Subject
	}
	r.Record(e)
}

func (r Requests) accepted(m rest.Mutation) {
	e := r.entry(&m)
	e.Outcome = Accepted
	r.Record(e)
}

func (r Requests) entry(m *rest.Mutation) Entry {
	e := Entry{Principal: m.Caller, CorrelationID: m.RequestID, Action: m.Operation.ID, Address: Address(m.Request)}
	e.Kind, e.Name = r.subject(m.Operation.Path, m.Request)
	return e
}

// subject returns the innermost kind and object named by the path. For a collection, name is that
// of its parent.
func (r Requests) subject(path string, req *http.Request) (kind, name string) {
	for segment := range strings.SplitSeq(strings.Trim(path, "/"), "/") {
		if k, ok := r.Kinds[segment]; ok {
			kind = k.Name
			if k.Global {
				name = ""
			}
			continue
		}
		if kind == "" {
			continue
		}
		wildcard, ok := strings.CutPrefix(segment, "{")
		if !ok {
			break
		}
		value := req.PathValue(strings.TrimSuffix(wildcard, "}"))
		name = strings.TrimPrefix(name+"/"+value, "/")
	}
	return kind, name
}
