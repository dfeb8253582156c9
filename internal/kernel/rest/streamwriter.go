package rest

import (
	"bytes"
	"fmt"
	"net/http"
	"time"
)

// streamWriter buffers the frames of a watch and writes them under a deadline. After the first
// error it discards its input.
type streamWriter struct {
	watch        *Watch
	x            *exchange
	buf          bytes.Buffer
	err          error
	authorizedAt time.Time
	// buffered holds only the access that the contents of buf require.
	buffered Frames
}

func (s *streamWriter) writeFrames(f Frames) {
	size := 0
	for _, event := range f.Events {
		size += len(event)
	}
	if size >= streamChunk {
		defer Hold(s.x.r.Context(), size)()
	}
	for i, event := range f.Events {
		s.buffered.Require(f.Access)
		switch {
		case !s.watch.SSE:
			s.buf.Write(event)
			s.buf.WriteByte('\n')
		case i == len(f.Events)-1 && f.Revision > 0:
			// Only the last event has an ID, so that a client never resumes within a revision.
			fmt.Fprintf(&s.buf, "id: %d\ndata: %s\n\n", f.Revision, event)
		default:
			fmt.Fprintf(&s.buf, "data: %s\n\n", event)
		}
		if s.buf.Len() >= streamChunk {
			s.flush()
		}
	}
}

func (s *streamWriter) writeHeartbeat() {
	switch {
	case s.watch.text: // an empty line would change the text
	case s.watch.SSE:
		s.buf.WriteString(":\n\n")
	default:
		s.buf.WriteString("\n")
	}
}

func (s *streamWriter) flush() {
	defer func() {
		if s.buf.Reset(); s.buf.Cap() > streamChunk/2 {
			s.buf = bytes.Buffer{} // an idle stream is not charged for its buffer
		}
	}()
	access := s.buffered.Access
	s.buffered.Access = ""
	if s.err == nil && s.buf.Len() > 0 && (access != "" || time.Since(s.authorizedAt) >= min(reauthorizeInterval, s.watch.Heartbeat)) {
		s.err, s.authorizedAt = s.x.reauthorize(access), time.Now()
	}
	if s.err != nil {
		return
	}
	defer Hold(s.x.r.Context(), s.buf.Cap())()
	rc := http.NewResponseController(s.x.w)
	_ = rc.SetWriteDeadline(time.Now().Add(s.watch.WriteTimeout))
	if _, s.err = s.buf.WriteTo(s.x.w); s.err == nil {
		s.err = rc.Flush()
	}
}
