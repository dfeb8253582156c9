package hub

import (
	"context"
	"fmt"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/ui"
)

// describeMessages adds what became of a stream's messages, if its node reports that.
func describeMessages(d *ui.Description, m *hubv1.Metrics) {
	section := &ui.Description{}
	if f := m.Flow; f != nil {
		section.Field("Received", fmt.Sprint(f.Received))
		section.Field("Delivered", fmt.Sprint(f.Delivered))
		section.Field("Filtered", fmt.Sprint(f.Filtered))
		section.Field("Failed", fmt.Sprint(f.Failed))
		section.Field("In flight", fmt.Sprint(f.InFlight))
		section.Field("Oldest unfinished", oldestText(f))
	}
	section.Field("Buffer", depthText(m.Backlog.Buffer))
	section.Field("Dead letters", depthText(m.Backlog.DeadLetters))
	if section.Len() > 0 {
		d.Section("Messages", section.String())
	}
}

func oldestText(f *hubv1.Flow) string {
	if f.OldestSeconds == 0 {
		return ""
	}
	return ui.Age(ui.Seconds(f.OldestSeconds))
}

// depthText returns "" for a queue that is not in use.
func depthText(q hubv1.QueueDepth) string {
	if q == (hubv1.QueueDepth{}) {
		return ""
	}
	text := ui.Count(int(q.Messages), "message")
	if q.Bytes > 0 {
		text += ", " + ui.Bytes(q.Bytes)
	}
	if q.LimitBytes > 0 {
		text += " (limit " + ui.Bytes(q.LimitBytes) + ")"
	}
	return text
}

// messageCells returns the columns FAILED, OLDEST, BUFFERED and DEAD.
func messageCells(m *hubv1.Metrics) []string {
	count := func(q hubv1.QueueDepth) string {
		if q == (hubv1.QueueDepth{}) {
			return ""
		}
		return formatCount(q.Messages)
	}
	var failed, oldest string
	if m.Flow != nil {
		failed, oldest = formatCount(m.Flow.Failed), oldestText(m.Flow)
	}
	return []string{failed, oldest, count(m.Backlog.Buffer), count(m.Backlog.DeadLetters)}
}

// keptMessages says which messages would stay on the node if s were removed, or returns "".
func keptMessages(ctx context.Context, h client.Hub, s *hubv1.Stream) string {
	m, _ := streamMetrics(ctx, h, s.NodeID, s.StreamID) // without the counts, the conditions still tell
	var what string
	switch {
	case m != nil && !m.Backlog.Empty():
		what = ui.Count(int(m.Backlog.Buffer.Messages), "buffered message") + " and " + ui.Count(int(m.Backlog.DeadLetters.Messages), "dead letter")
	case s.Observed.HoldsMessages():
		what = "its undelivered messages"
	case m != nil && m.Backlog.Buffer.LimitBytes > 0:
		what = "any messages that are still buffered"
	default:
		return ""
	}
	return "the node keeps " + what + " until you run the stream again or purge them"
}
