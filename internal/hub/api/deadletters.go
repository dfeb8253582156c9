package api

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const deadLettersPath = streamPath + "/dead-letters"

type (
	deadLetterList struct {
		StreamPath
		After int64 `query:"after" minimum:"0" doc:"Return dead letters with a higher ID, such as the next field of a previous response."`
		Limit int   `query:"limit" minimum:"1" default:"50" doc:"Maximum number of dead letters to return, capped at 100."`
	}
	deadLetterGet struct {
		StreamPath
		ID     int64 `path:"id" minimum:"1" doc:"ID of the dead letter."`
		Offset int64 `query:"offset" minimum:"0" doc:"The first byte of the content to return."`
	}
	backlogPost struct {
		StreamPath
		MutationHeaders
		Body hubv1.MessageSelection
	}
	deadLettersOutput struct{ Body hubv1.DeadLetterList }
	deadLetterOutput  struct{ Body hubv1.DeadLetter }
)

func (s *service) registerDeadLetters(a *rest.API) {
	tag := routeGroup("Streams")
	read := func(path, id, summary string) rest.Operation {
		op := tag.get(path, id, summary)
		op.Access = rest.Edit
		op.Description = "Fetches from the node, which must be online. Dead letters contain the stream's data, so each read is audited."
		return op
	}
	rest.Register(a, read(deadLettersPath, "list-dead-letters", "List a stream's dead letters, oldest first"), s.listDeadLetters)
	rest.Register(a, read(deadLettersPath+"/{id}", "get-dead-letter", "Get a dead letter with its content"), s.getDeadLetter)
	post := func(kind, path, id, summary, description string) {
		description += " The node must be online. 504 outcome_unknown means that it received the request but did not respond."
		rest.Register(a, tag.write(http.MethodPost, path, id, http.StatusOK, summary, description),
			func(ctx context.Context, in *backlogPost) (*response[hubv1.BacklogChange], error) {
				return s.changeBacklog(ctx, kind, in)
			})
	}
	post(agentv1.RequestReplay, deadLettersPath+"/replay", "replay-dead-letters", "Replay dead letters",
		"Moves dead letters to the end of the buffer, from where they pass through the current pipeline.")
	post(agentv1.RequestPurge, deadLettersPath+"/purge", "purge-dead-letters", "Purge dead letters", "Deletes dead letters for good.")
	post(agentv1.RequestPurgeBuffer, streamPath+"/buffer/purge", "purge-buffer", "Purge a stream's buffer",
		"Deletes all buffered messages for good. Returns 409 while the stream runs a pipeline.")
}

func (s *service) listDeadLetters(ctx context.Context, in *deadLetterList) (*deadLettersOutput, error) {
	m, err := s.begin(ctx, nil)
	if err != nil {
		return nil, err
	}
	r := agentv1.Request{Kind: agentv1.RequestDeadLetters, After: in.After, Limit: min(in.Limit, hubv1.MaxDeadLetterPage)}
	got, err := m.askNode(ctx, &in.StreamPath, r, map[string]any{"after": r.After, "limit": r.Limit})
	if err != nil {
		return nil, err
	}
	list := got.DeadLetters
	list.Items = nonNil(list.Items[:min(len(list.Items), r.Limit)])
	for i := range list.Items {
		makePrintable(&list.Items[i])
	}
	return &deadLettersOutput{list}, nil
}

func (s *service) getDeadLetter(ctx context.Context, in *deadLetterGet) (*deadLetterOutput, error) {
	m, err := s.begin(ctx, nil)
	if err != nil {
		return nil, err
	}
	r := agentv1.Request{Kind: agentv1.RequestDeadLetter, ID: in.ID, Offset: in.Offset}
	got, err := m.askNode(ctx, &in.StreamPath, r, map[string]any{"id": r.ID, "offset": r.Offset})
	if err != nil {
		return nil, err
	}
	if got.DeadLetter == nil {
		return nil, rest.NotFound("stream %s has no dead letter %d", hubv1.StreamName(in.Node, in.Stream), in.ID)
	}
	makePrintable(got.DeadLetter)
	return &deadLetterOutput{*got.DeadLetter}, nil
}

// makePrintable escapes the text of l, because a node is not trusted to have done so.
func makePrintable(l *hubv1.DeadLetter) {
	for _, text := range []*string{&l.Stage, &l.Error, &l.Preview} {
		*text = hubv1.Printable(*text)
	}
	metadata := make(map[string]string, len(l.Metadata))
	for key, value := range l.Metadata {
		metadata[hubv1.Printable(key)] = hubv1.Printable(value)
	}
	l.Metadata = metadata
}

func (s *service) changeBacklog(ctx context.Context, kind string, in *backlogPost) (*response[hubv1.BacklogChange], error) {
	m, err := s.begin(ctx, in.Body)
	if err != nil {
		return nil, err
	}
	if err := validateSelection(kind, in.Body); err != nil {
		return nil, err
	}
	stored, err := m.storedResponse(ctx)
	if err != nil {
		return nil, err
	}
	if stored != nil {
		return replay[hubv1.BacklogChange](stored), nil
	}
	got, err := m.askNode(ctx, &in.StreamPath, agentv1.Request{Kind: kind, Selection: in.Body}, in.Body)
	if err != nil {
		return nil, err
	}
	out, err := newResponse(&change[hubv1.BacklogChange]{body: got.Change}, http.StatusOK)
	if err == nil && m.retry != nil {
		// The node has acted, so the caller gets the result even if it cannot be kept for a retry.
		_ = s.Store.Update(context.WithoutCancel(ctx), func(tx store.Tx) error { return s.records.Save(tx, m.retry, toStored(out), m.now) })
	}
	return out, err
}

// storedResponse returns the response to an earlier request with the same idempotency key, or nil.
func (m *mutation) storedResponse(ctx context.Context) (stored *idempotency.Response, err error) {
	if m.retry == nil {
		return nil, nil
	}
	err = m.Store.View(ctx, func(r store.Reader) (err error) {
		stored, err = m.records.Find(r, m.retry, m.now)
		return err
	})
	return stored, err
}

func validateSelection(kind string, sel hubv1.MessageSelection) error {
	switch {
	case kind == agentv1.RequestPurgeBuffer && !sel.All:
		return hub.Invalid("all", "must be true: a buffer is purged as a whole")
	case sel.All && len(sel.IDs) > 0:
		return hub.Invalid("ids", "cannot be combined with all")
	case !sel.All && len(sel.IDs) == 0:
		return hub.Invalid("ids", "is required unless all is true")
	case len(sel.IDs) > hubv1.MaxDeadLetterIDs:
		return hub.Invalid("ids", "must have at most %d items", hubv1.MaxDeadLetterIDs)
	case len(sel.IDs) > 0 && slices.Min(sel.IDs) < 1:
		return hub.Invalid("ids", "must be positive")
	case sel.Through < 0:
		return hub.Invalid("through", "must not be negative")
	case sel.Through > 0 && !sel.All:
		return hub.Invalid("through", "requires all")
	}
	return nil
}

// askNode sends a request about a stream's stored messages to its node. It stores the audit entry first,
// so that nothing is read or deleted without one.
func (m *mutation) askNode(ctx context.Context, in *StreamPath, r agentv1.Request, detail any) (agentv1.Response, error) {
	err := m.Store.Update(ctx, func(tx store.Tx) error {
		st, err := m.Ledger.Stream(tx, in.Node, in.Stream)
		if err != nil {
			return err
		}
		return appendAudit(ctx, tx, m, &change[Empty]{kind: kindStream, name: st.Name, detail: detail})
	})
	if err != nil {
		return agentv1.Response{}, err
	}
	r.StreamID = in.Stream
	got, err := m.Live.Call(ctx, in.Node, r)
	details := map[string]any{"node_id": in.Node}
	switch {
	case errors.Is(err, ErrNoResponse) && rest.Request(ctx).Method == http.MethodPost:
		return got, problem.New(http.StatusGatewayTimeout, hubv1.CodeOutcomeUnknown,
			"node "+in.Node+" did not respond, and may have carried out all or part of the request; check what remains before you repeat it", details)
	case errors.Is(err, ErrNodeUnavailable):
		return got, problem.New(http.StatusServiceUnavailable, hubv1.CodeNodeUnavailable,
			"node "+in.Node+" is unreachable, and only it stores the stream's messages; nothing was changed", details)
	case got.Error != "":
		message := fmt.Sprintf("node %s: %.1000s", in.Node, hubv1.Printable(got.Error))
		if n := got.Change.Messages; n > 0 {
			message += fmt.Sprintf(" (after %d messages)", n)
		}
		return got, problem.New(http.StatusConflict, hubv1.CodeConflict, message, details)
	}
	return got, err
}

// checkNoBacklog returns a conflict if the node is known to store messages, which would be out of reach
// once it is deleted.
func (s *service) checkNoBacklog(r store.Reader, node string) error {
	backlog, err := hub.DescribeStreams(r, node, func(id string, st *hub.Stream) string {
		live, _ := s.Live.Metrics(node, id)
		return hub.KnownBacklog(st, &live.Counters.Backlog)
	})
	if err != nil || backlog == "" {
		return err
	}
	return rest.Conflict("%s; deliver or purge them, or force the deletion, which leaves them on the machine", backlog)
}

// replacementWarning names the messages that enrolling another machine as the node may leave behind, or
// returns "". It is not an error, because the same machine may use the token, or may be lost already.
func (s *service) replacementWarning(r store.Reader, node string) (string, error) {
	_, reported := s.Live.LastReport(node)
	backlog, err := hub.DescribeStreams(r, node, func(id string, st *hub.Stream) string {
		if !reported {
			return hub.PossibleBacklog(st, nil)
		}
		live, _ := s.Live.Metrics(node, id)
		return hub.PossibleBacklog(st, &live.Counters.Backlog)
	})
	if err != nil || backlog == "" {
		return "", err
	}
	return "enrolling another machine leaves any undelivered messages on the current one: " + backlog, nil
}
