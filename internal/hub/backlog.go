package hub

import (
	"fmt"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// KnownBacklog describes the messages that the node of s is known to store, or returns "". counts is nil
// if the node has not reported them since the server started.
func KnownBacklog(s *Stream, counts *hubv1.Backlog) string {
	switch {
	case counts != nil && !counts.Empty():
		return fmt.Sprintf("has %d buffered messages and %d dead letters", counts.Buffer.Messages, counts.DeadLetters.Messages)
	case s.Status.Observed.HoldsMessages():
		return "has buffered messages or dead letters"
	}
	return ""
}

// PossibleBacklog is like [KnownBacklog], but also covers what a stream may have stored since its latest
// report. Only a stream that has ended has final counts.
func PossibleBacklog(s *Stream, counts *hubv1.Backlog) string {
	if known := KnownBacklog(s, counts); known != "" {
		return known
	}
	o := s.Status.Observed
	switch {
	case o == nil || o.State == hubv1.StateStopped || o.State == hubv1.StateAbsent || o.State == hubv1.StateCompleted:
		return ""
	case counts == nil:
		return "has not reported its backlog since the server started"
	case counts.Buffer.LimitBytes > 0 || counts.DeadLetters.LimitBytes > 0:
		return "stores messages on disk and has not stopped"
	}
	return ""
}

// DescribeStreams joins the descriptions of a node's streams, and leaves out the empty ones.
func DescribeStreams(r store.Reader, node string, describe func(id string, s *Stream) string) (string, error) {
	prefix := hubv1.StreamName(node, "")
	streams, _, err := Streams.List(r, store.Query{Prefix: prefix})
	if err != nil {
		return "", fmt.Errorf("list the streams of node %s: %w", node, err)
	}
	var parts []string
	for _, s := range streams {
		id := strings.TrimPrefix(s.Name, prefix)
		if id == hubv1.NodeConfig {
			continue
		}
		if text := describe(id, s); text != "" {
			parts = append(parts, fmt.Sprintf("stream %s %s", s.Name, text))
		}
	}
	const limit = 10
	if len(parts) > limit {
		parts = append(parts[:limit], fmt.Sprintf("and %d more", len(parts)-limit))
	}
	return strings.Join(parts, ", "), nil
}
