package rest

import (
	"fmt"
	"net/http"
	"time"
)

// streamWriter writes the frames of a watch under a deadline, for as long as the caller has access.
// After the first error it discards its input.
//
// It has no buffer besides that of net/http. An extra buffer would count toward the caller's memory,
// and a burst of changes would then evict watches that are merely behind.
type streamWriter struct {
	watch        *Watch
	x            *exchange
	err          error
	authorizedAt time.Time
	// remaining is the number of bytes that may still be written under the current deadline.
	remaining int
}

func (s *streamWriter) writeFrames(f Frames) {
	size := 0
	for _, event := range f.Events {
		size += len(event)
	}
	if size >= streamChunk {
		defer Hold(s.x.r.Context(), size)()
	}
	if f.Access != "" {
		s.authorizedAt = time.Time{} // no earlier check covers these events
	}
	for i, event := range f.Events {
		s.reauthorize(f.Access)
		switch {
		case !s.watch.SSE:
			s.write(event, newline)
		case i == len(f.Events)-1 && f.Revision > 0:
			// Only the last event has an ID, so that a client never resumes within a revision.
			s.write(fmt.Appendf(nil, "id: %d\n", f.Revision), dataField, event, newline, newline)
		default:
			s.write(dataField, event, newline, newline)
		}
	}
}

var newline, dataField = []byte("\n"), []byte("data: ")

func (s *streamWriter) writeHeartbeat() {
	s.reauthorize("")
	if s.watch.text {
		return // an empty line would change the text
	}
	if s.watch.SSE {
		s.write([]byte(":\n"))
	}
	s.write(newline)
}

// reauthorize repeats the access check unless the last one is recent. An empty access stands for
// that of the operation.
func (s *streamWriter) reauthorize(access Access) {
	if s.err == nil && time.Since(s.authorizedAt) >= min(reauthorizeInterval, s.watch.Heartbeat) {
		s.err = s.x.reauthorize(access)
		s.authorizedAt = time.Now()
	}
}

func (s *streamWriter) write(parts ...[]byte) {
	for _, part := range parts {
		if s.err != nil {
			return
		}
		s.renewDeadline()
		_, s.err = s.x.w.Write(part)
		s.remaining -= len(part)
	}
}

func (s *streamWriter) flush() {
	if s.err == nil {
		s.renewDeadline()
		s.err = http.NewResponseController(s.x.w).Flush()
		s.remaining = 0
	}
}

// renewDeadline gives the client time for another chunk if it has received the previous one.
func (s *streamWriter) renewDeadline() {
	if s.remaining <= 0 {
		s.remaining = streamChunk
		_ = http.NewResponseController(s.x.w).SetWriteDeadline(time.Now().Add(s.watch.WriteTimeout))
	}
}
