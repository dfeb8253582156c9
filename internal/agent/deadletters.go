package agent

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/streamstate"
)

// These keep a response within the hub's limit, even if every byte needs escaping.
const (
	previewBytes  = 200
	errorBytes    = 2 << 10
	metadataBytes = 128 << 10
	contentBytes  = 1 << 20
)

// changeTime is how long one request replays or purges. The caller asks again for the rest.
const changeTime = 3 * time.Second

// respond serves a request that concerns a stream's stored messages.
func (s *stateDirs) respond(r agentv1.Request) agentv1.Response {
	out := agentv1.Response{Lines: []hubv1.LogLine{}}
	if err := s.serve(r, &out); err != nil {
		out.Error = err.Error()
	}
	return out
}

func (s *stateDirs) serve(r agentv1.Request, out *agentv1.Response) error {
	if !validStream.MatchString(r.StreamID) {
		return fmt.Errorf("invalid stream ID %q", r.StreamID)
	}
	if !streamstate.Exists(s.path(r.StreamID)) {
		return nil
	}
	store, err := streamstate.Open(s.path(r.StreamID))
	if err != nil {
		return err
	}
	defer store.Close()
	switch r.Kind {
	case agentv1.RequestDeadLetters:
		out.DeadLetters, err = listDeadLetters(store, r.After, r.Limit)
		return err
	case agentv1.RequestDeadLetter:
		out.DeadLetter, err = readDeadLetter(store, r.ID, r.Offset)
		return err
	case agentv1.RequestReplay:
		out.Change, err = changeBacklog(r.Selection, store.LastDeadLetter, store.Replay)
	case agentv1.RequestPurge:
		out.Change, err = changeBacklog(r.Selection, store.LastDeadLetter, store.Purge)
	case agentv1.RequestPurgeBuffer:
		out.Change, err = s.purgeBuffer(store, r)
	}
	s.refresh(r.StreamID)
	out.Change.Stranded = s.core.stranded(r.StreamID)
	return err
}

func (s *stateDirs) purgeBuffer(store *streamstate.Store, r agentv1.Request) (hubv1.BacklogChange, error) {
	d := s.lock(r.StreamID)
	defer d.Unlock()
	if s.core.stateUse(r.StreamID).pipeline {
		return hubv1.BacklogChange{}, errors.New("cannot purge the buffer of a running pipeline; stop the stream first")
	}
	return changeBacklog(r.Selection, store.LastEntry, store.PurgeBuffer)
}

// changeBacklog calls apply for the selected messages of a queue. last returns the queue's highest ID.
func changeBacklog(
	sel hubv1.MessageSelection, last func() (int64, error), apply func(streamstate.Selection) (int64, error),
) (change hubv1.BacklogChange, err error) {
	if sel.All {
		if change.Through, err = last(); err != nil {
			return change, err
		}
		if sel.Through > 0 {
			change.Through = min(change.Through, sel.Through)
		}
	}
	change.Messages, err = apply(streamstate.Selection{
		IDs: sel.IDs, All: change.Through > 0, Through: change.Through, Deadline: time.Now().Add(changeTime),
	})
	if errors.Is(err, streamstate.ErrUnfinished) {
		change.Unfinished = true
		return change, nil
	}
	return change, err
}

func listDeadLetters(store *streamstate.Store, after int64, limit int) (list hubv1.DeadLetterList, err error) {
	letters, err := store.DeadLetters(after, min(limit, hubv1.MaxDeadLetterPage))
	if err != nil {
		return list, err
	}
	if list.Last, err = store.LastDeadLetter(); err != nil {
		return list, err
	}
	backlog, err := store.Backlog()
	if err != nil {
		return list, err
	}
	list.Total = backlog.DeadLetters.Messages
	list.Items = make([]hubv1.DeadLetter, len(letters))
	for i, l := range letters {
		list.Items[i] = summarizeDeadLetter(l)
	}
	if n := len(letters); n > 0 && letters[n-1].ID < list.Last {
		list.Next = letters[n-1].ID
	}
	return list, nil
}

// readDeadLetter returns nil if there is no such dead letter.
func readDeadLetter(store *streamstate.Store, id, offset int64) (*hubv1.DeadLetter, error) {
	letters, err := store.DeadLetters(id-1, 1)
	if err != nil || len(letters) == 0 || letters[0].ID != id {
		return nil, err
	}
	out := summarizeDeadLetter(letters[0])
	start := min(max(offset, 0), out.Size)
	out.Content = letters[0].Message.Content[start:min(start+contentBytes, out.Size)]
	out.Metadata = metadataText(letters[0].Message.Metadata)
	return &out, nil
}

func summarizeDeadLetter(l streamstate.DeadLetter) hubv1.DeadLetter {
	return hubv1.DeadLetter{
		ID: l.ID, FailedAt: l.FailedAt, Stage: excerpt(l.Stage, previewBytes), Error: excerpt(l.Error, errorBytes), Attempts: l.Attempts,
		Size: int64(len(l.Message.Content)), Preview: excerpt(l.Message.Content, previewBytes),
	}
}

// metadataText formats up to metadataBytes of a message's metadata, without the engine's own keys.
func metadataText(metadata map[string]any) map[string]string {
	out := map[string]string{}
	room := metadataBytes
	for _, key := range slices.Sorted(maps.Keys(metadata)) {
		if strings.HasPrefix(key, "freehold_") {
			continue
		}
		if room <= 0 {
			out["…"] = "further keys are not shown"
			break
		}
		value := fmt.Sprint(metadata[key])
		out[excerpt(key, previewBytes)] = excerpt(value, room)
		room -= len(key) + len(value)
	}
	return out
}

// excerpt returns the first limit bytes of text in printable form, with an ellipsis if there are more.
func excerpt[T string | []byte](text T, limit int) string {
	if len(text) > limit {
		return hubv1.Printable(string(text[:limit])) + "…"
	}
	return hubv1.Printable(string(text))
}
