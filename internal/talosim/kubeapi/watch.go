package kubeapi

import (
	"encoding/json"
	"net/http"
	"strconv"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// watch streams the changes after the requested resource version. If there is none, or
// sendInitialEvents is set, it starts with an ADDED event for each existing object.
func (s *Server) watch(w http.ResponseWriter, r *http.Request, c filter) error {
	q := r.URL.Query()
	initial := q.Get("sendInitialEvents") == "true"
	var rev uint64
	var existing []Object
	if v := q.Get("resourceVersion"); initial || v == "" || v == "0" {
		existing, rev = s.Store.listAt(c.resource, c.namespace)
	} else {
		n, err := strconv.ParseUint(v, 10, 64)
		if err != nil {
			return statusErrorf(http.StatusBadRequest, metav1.StatusReasonBadRequest, "invalid resource version %q", v)
		}
		rev = n
	}
	if _, _, ok := s.Store.since(rev); !ok {
		return statusErrorf(http.StatusGone, metav1.StatusReasonExpired, "too old resource version: %d", rev)
	}
	var end <-chan time.Time
	if seconds, err := strconv.Atoi(q.Get("timeoutSeconds")); err == nil && seconds > 0 {
		end = time.After(time.Duration(seconds) * time.Second)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusOK)
	out := &eventWriter{w: w, table: wantsTable(r), resource: c.resource}
	for _, o := range existing {
		if c.matches(o) {
			out.send("ADDED", o)
		}
	}
	if initial {
		out.bookmark(rev)
	}
	for {
		changes, more, ok := s.Store.since(rev)
		if !ok {
			out.encode("ERROR", errorStatus(apierrors.NewResourceExpired("too old resource version")))
			return nil
		}
		for _, ch := range changes {
			rev = ch.rev
			if ch.resource == c.resource {
				out.change(ch, c)
			}
		}
		_ = http.NewResponseController(w).Flush()
		select {
		case <-more:
		case <-end:
			return nil
		case <-r.Context().Done():
			return nil
		case <-s.Done:
			return nil
		}
	}
}

type eventWriter struct {
	w          http.ResponseWriter
	table      bool
	headerSent bool
	resource   *Resource
}

// change sends the event for ch. An object that starts or stops matching the filter is reported as
// added or deleted.
func (e *eventWriter) change(ch change, c filter) {
	matchedBefore := ch.before != nil && c.matches(ch.before)
	matchesNow := !ch.deleted && c.matches(ch.object)
	switch {
	case matchedBefore && matchesNow:
		e.send("MODIFIED", ch.object)
	case matchesNow:
		e.send("ADDED", ch.object)
	case matchedBefore:
		e.send("DELETED", ch.object)
	}
}

func (e *eventWriter) send(typ string, o Object) {
	if e.table {
		e.encode(typ, table(e.resource, []Object{o}, o.GetResourceVersion(), !e.headerSent))
		e.headerSent = true
		return
	}
	e.encode(typ, o)
}

func (e *eventWriter) bookmark(rev uint64) {
	o := NewObject(e.resource, "", "")
	o.SetResourceVersion(strconv.FormatUint(rev, 10))
	o.SetAnnotations(map[string]string{metav1.InitialEventsAnnotationKey: "true"})
	e.encode("BOOKMARK", o)
}

func (e *eventWriter) encode(typ string, o any) {
	_ = json.NewEncoder(e.w).Encode(map[string]any{"type": typ, "object": o})
}
