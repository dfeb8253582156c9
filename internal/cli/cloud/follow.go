package cloud

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// followTenant shows a tenant's progress on standard error until it reaches goal.
func (a *app) followTenant(ctx context.Context, c *client.Client, name string, goal resource.Goal) error {
	return a.follow(ctx, c, newProgress(name, goal, a.Now()))
}

func (a *app) follow(ctx context.Context, c *client.Client, p *progress) error {
	applies, err := a.Lookup(ctx, "Apply")
	if err != nil {
		return err
	}
	f := follower{c, applies.CollectionPath(p.name), p}
	err = ui.NewScreen(a.Err, a.Getenv).Follow(ctx, a.Now, f.progress, f.watchTenant, f.watchMachines, f.watchApplies, f.watchVMs)
	if errors.Is(err, context.Canceled) && !a.Ephemeral {
		a.Notef("\nThe change continues on the server. To resume waiting:\n  freehold wait tenant/%s --for=%s\n", p.name, p.goal)
	}
	if errors.Is(err, cmdutil.ErrTimeout) && f.tenant != nil {
		return fmt.Errorf("%w: %s", err, f.timeoutReason())
	}
	return err
}

func (p *progress) Done() (bool, error) {
	if p.gone && p.goal != resource.Deleted {
		return true, fmt.Errorf("tenant %s was deleted", p.name)
	}
	cause := cmp.Or(p.endpointFailure(), p.vmFailure())
	if p.creating && !p.met && cause != "" {
		return true, fmt.Errorf("cannot create the VMs of tenant %s: %s\n"+
			"The server keeps trying. Fix the cause, and then run 'freehold wait tenant/%[1]s'", p.name, cause)
	}
	return p.gone || p.met, nil
}

func (p *progress) check(t *cloudv1.Tenant) (met bool, reason string) {
	return p.goal.Check(resource.NewObject(t.Metadata, t.Spec, t.Status))
}

func (p *progress) timeoutReason() string {
	s := p.tenant.Status
	_, reason := p.check(p.tenant)
	health := fmt.Sprintf("%d of %d machines are healthy", s.Machines.Healthy, s.Machines.Total)
	const includeTransient = true
	parts := append([]string{reason, health}, problems(s.Conditions, includeTransient)...)
	return strings.Join(parts, "; ")
}

// follower provides the sources that update a progress.
type follower struct {
	client      *client.Client
	appliesPath string
	*progress
}

func (f follower) watchTenant(ctx context.Context, send func(ui.Update)) error {
	for e, err := range client.Tenants(f.client).Watch(ctx, client.WatchOptions{Name: f.name, OnRetry: ui.RetryWarner(send)}) {
		switch {
		case err != nil:
			return err
		case e.Type == meta.Deleted:
			send(func(now time.Time) []ui.Note { return f.observeTenant(nil, now) })
		case e.Type != meta.Bookmark:
			met, _ := f.check(&e.Object)
			if met {
				f.catchUp(ctx, send)
			}
			send(func(now time.Time) []ui.Note {
				f.met = met
				return f.observeTenant(&e.Object, now)
			})
		}
	}
	return nil
}

// catchUp reads the apply and the machines once more before the wait ends. Their watches may lag
// behind the tenant's, which would leave stale lines on the screen.
func (f follower) catchUp(ctx context.Context, send func(ui.Update)) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	f.readApply(ctx, send)
	if machines, err := client.TenantMachines(f.client, f.name).List(ctx, client.ListOptions{}); err == nil {
		for _, m := range machines.Items {
			send(func(now time.Time) []ui.Note { return f.observeMachine(&m, now) })
		}
	}
}

func (f follower) watchMachines(ctx context.Context, send func(ui.Update)) error {
	for e, err := range client.Machines(f.client).Watch(ctx, client.WatchOptions{Selector: cloudv1.LabelTenant + "=" + f.name}) {
		switch {
		case err != nil:
			return err
		case e.Type == meta.Deleted:
			send(func(now time.Time) []ui.Note { return f.releaseMachine(e.Object.Metadata.Name, now) })
		case e.Type != meta.Bookmark:
			send(func(now time.Time) []ui.Note { return f.observeMachine(&e.Object, now) })
		}
	}
	return nil
}

// watchApplies reads the latest apply whenever one changes. It ignores errors, as readApply does.
func (f follower) watchApplies(ctx context.Context, send func(ui.Update)) error {
	listed := false
	for e, err := range client.Objects(f.client, f.appliesPath).Watch(ctx, client.WatchOptions{}) {
		if err != nil {
			break
		}
		if e.Type == meta.Bookmark {
			listed = true
		}
		if listed {
			f.readApply(ctx, send)
		}
	}
	return nil
}

// readApply sends the tenant's latest apply to the display. It ignores errors, because the outcome of
// the wait does not depend on the apply.
func (f follower) readApply(ctx context.Context, send func(ui.Update)) {
	if latest, err := findApply(ctx, f.client, f.name, ""); err == nil {
		send(func(time.Time) []ui.Note { return f.observeApply(latest) })
	}
}
