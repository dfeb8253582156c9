package client

import (
	"context"
	"fmt"
	"net/http"

	hubv1 "freehold.dev/freehold/api/hub"
)

// DeadLetters fetches a page of a stream's dead letters from its node, without their content. after is 0
// or the Next field of the previous page. A limit of 0 selects the server's default.
func (h Hub) DeadLetters(ctx context.Context, node, stream string, after int64, limit int) (*hubv1.DeadLetterList, error) {
	q := params{"after": positive(after), "limit": positive(limit)}
	return fetch[hubv1.DeadLetterList](ctx, h.c, streamPath(node, stream)+"/dead-letters", q)
}

// DeadLetter fetches a dead letter with its whole content.
func (h Hub) DeadLetter(ctx context.Context, node, stream string, id int64) (*hubv1.DeadLetter, error) {
	path := fmt.Sprintf("%s/dead-letters/%d", streamPath(node, stream), id)
	letter, err := fetch[hubv1.DeadLetter](ctx, h.c, path, nil)
	if err != nil {
		return nil, err
	}
	for int64(len(letter.Content)) < letter.Size {
		part, err := fetch[hubv1.DeadLetter](ctx, h.c, path, params{"offset": positive(len(letter.Content))})
		if err != nil {
			return nil, err
		}
		if len(part.Content) == 0 {
			return nil, fmt.Errorf("dead letter %d ends after %d of %d bytes", id, len(letter.Content), letter.Size)
		}
		letter.Content = append(letter.Content, part.Content...)
	}
	return letter, nil
}

// ReplayDeadLetters moves dead letters to the end of the stream's buffer, in as many requests as that takes.
// After an error, the result counts those of the requests that succeeded.
func (h Hub) ReplayDeadLetters(ctx context.Context, node, stream string, sel hubv1.MessageSelection) (hubv1.BacklogChange, error) {
	return h.changeBacklog(ctx, streamPath(node, stream)+"/dead-letters/replay", sel)
}

// PurgeDeadLetters is like [Hub.ReplayDeadLetters], but deletes them.
func (h Hub) PurgeDeadLetters(ctx context.Context, node, stream string, sel hubv1.MessageSelection) (hubv1.BacklogChange, error) {
	return h.changeBacklog(ctx, streamPath(node, stream)+"/dead-letters/purge", sel)
}

// PurgeBuffer deletes the buffered messages of a stream that does not run a pipeline.
func (h Hub) PurgeBuffer(ctx context.Context, node, stream string) (hubv1.BacklogChange, error) {
	return h.changeBacklog(ctx, streamPath(node, stream)+"/buffer/purge", hubv1.MessageSelection{All: true})
}

// changeBacklog does not retry after an error, because "all" could then select newer messages.
func (h Hub) changeBacklog(ctx context.Context, path string, sel hubv1.MessageSelection) (hubv1.BacklogChange, error) {
	var total hubv1.BacklogChange
	for {
		step, err := call[hubv1.BacklogChange](ctx, h.c, request{Method: http.MethodPost, Path: path, Body: sel})
		if err != nil {
			return total, err
		}
		step.Messages += total.Messages
		total = *step
		if !step.Unfinished {
			return total, nil
		}
		sel.Through = step.Through
	}
}
