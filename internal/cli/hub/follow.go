package hub

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

// follow shows an operation's progress on standard error until it converges or fails.
func (a *app) follow(ctx context.Context, h client.Hub, p *convergence) error {
	f := follower{p, h, make(chan struct{}, 1)}
	err := ui.NewScreen(a.Err, a.Getenv).Follow(ctx, a.Now, p, f.watchStream, f.pollOperation)
	switch {
	case err == nil:
		details := completionText(ctx, h, p.accepted.NodeID, p.accepted.StreamID)
		if details == "" && p.untilHealthy {
			details = ", healthy"
		}
		a.Printf("%s: in_sync%s\n", p.subject, details)
	case errors.Is(err, context.Canceled) && p.untilHealthy:
		a.Notef("\nThe change continues on the server. To resume waiting:\n  freehold wait stream/%s --for condition=Healthy\n",
			hubv1.StreamName(p.accepted.NodeID, p.accepted.StreamID))
	case errors.Is(err, context.Canceled):
		a.Notef("\nThe change continues on the server. To resume waiting:\n  freehold wait operation/%s\n", p.accepted.IntentID)
	case errors.Is(err, cmdutil.ErrTimeout):
		return fmt.Errorf("%s: %w: %s", p.subject, err, p.timeoutReason())
	}
	return err
}

// follower provides the sources that update a convergence.
type follower struct {
	*convergence
	hub           client.Hub
	streamChanged chan struct{}
}

func (f follower) watchStream(ctx context.Context, send func(ui.Update)) error {
	o := client.StreamWatch{Node: f.accepted.NodeID, Stream: cmp.Or(f.accepted.StreamID, hubv1.NodeConfig), OnRetry: ui.RetryWarner(send)}
	for e, err := range f.hub.Watch(ctx, o) {
		if err != nil {
			return err
		}
		if e.Type == meta.Added || e.Type == meta.Modified {
			send(func(time.Time) []ui.Note { return f.observeStream(&e.Object) })
		}
		select {
		case f.streamChanged <- struct{}{}:
		default:
		}
	}
	return nil
}

// pollOperation reads the operation every second and whenever its stream changes.
func (f follower) pollOperation(ctx context.Context, send func(ui.Update)) error {
	warn := ui.RetryWarner(send)
	for {
		o, err := f.hub.Operation(ctx, f.accepted.IntentID)
		switch {
		case err == nil:
			send(func(time.Time) []ui.Note { return f.observeOperation(o) })
		case client.IsTransient(err):
			warn(err)
		default:
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-f.streamChanged:
		case <-time.After(time.Second):
		}
	}
}
