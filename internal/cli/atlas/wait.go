package atlas

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"time"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// waiter holds the values of --wait and --timeout.
type waiter struct {
	*app
	enabled bool
	timeout time.Duration
}

func (a *app) waitFlags(cmd *cobra.Command, usage string) *waiter {
	w := &waiter{app: a}
	cmdutil.WaitFlags(cmd, &w.enabled, &w.timeout, false, usage)
	return w
}

// until shows the progress of t until it reaches goal, and then decodes its status into status
// unless that is nil.
func (w *waiter) until(ctx context.Context, t resource.Target, goal resource.Goal, status any) error {
	ctx, cancel := cmdutil.WithTimeout(ctx, w.timeout)
	defer cancel()
	o, err := w.follow(ctx, t, goal)
	if errors.Is(err, context.Canceled) && !w.Ephemeral {
		w.Notef("\nThe change continues on the server. To resume waiting:\n  freehold wait %s --for=%s\n", t, goal)
	}
	if err != nil {
		return fmt.Errorf("wait for %s: %w", t, err)
	}
	if status == nil {
		return nil
	}
	if err := json.Unmarshal(o.Status, status); err != nil {
		return fmt.Errorf("decode the status of %s: %w", t, err)
	}
	return nil
}

// waitHook makes the generic wait and delete commands show progress.
func (a *app) waitHook(kind string) func(context.Context, *client.Client, string, resource.Goal) error {
	return func(ctx context.Context, _ *client.Client, name string, goal resource.Goal) error {
		t, err := a.Resolve(ctx, kind, name, nil)
		if err != nil {
			return err
		}
		_, err = a.follow(ctx, t, goal)
		return err
	}
}

// drained is the goal of a drain.
const drained resource.Goal = "condition=" + atlasv1.ConditionDrained

// enrolled is the goal of a new stream node.
const enrolled resource.Goal = "condition=" + atlasv1.ConditionEnrolled

// follow shows the progress of t on standard error until it reaches goal, and returns its last state.
func (a *app) follow(ctx context.Context, t resource.Target, goal resource.Goal) (*meta.Object, error) {
	return a.followWith(ctx, t, func(o *meta.Object) assessment { return assess(o, goal) })
}

// followWith is like follow, but waits until assess is done or fails.
func (a *app) followWith(ctx context.Context, t resource.Target, assess func(*meta.Object) assessment) (last *meta.Object, err error) {
	display := a.newDisplay()
	defer display.clear()
	err = a.WaitUntil(ctx, t, func(o *meta.Object) (bool, string, error) {
		last = o
		s := assess(o)
		if !s.done && s.err == nil {
			display.show(s.message, s.progress)
		}
		return s.done, s.reason, s.err
	})
	return last, err
}

// assessment is the state of a wait.
type assessment struct {
	done     bool
	reason   string // what to report on a timeout
	message  string // what the object is waiting for, if known
	progress *atlasv1.Progress
	err      error // the goal cannot be reached
}

// stallError is the Stalled condition that has ended a wait.
type stallError meta.Condition

func (e stallError) Error() string { return cmp.Or(e.Message, e.Reason) }

// assess compares o with goal. It ignores a status that predates the spec.
func assess(o *meta.Object, goal resource.Goal) (s assessment) {
	var status struct {
		meta.Readiness
		Progress *atlasv1.Progress `json:"progress"`
	}
	_ = json.Unmarshal(o.Status, &status) // a missing status leaves ObservedGeneration at 0
	s.done, s.reason = goal.Check(o)
	if s.done || status.ObservedGeneration < o.Metadata.Generation {
		return s
	}
	shown := meta.ConditionReady
	if goal == enrolled {
		shown = atlasv1.ConditionEnrolled
	}
	if goal == drained {
		shown = atlasv1.ConditionDrained
		var spec atlasv1.HostSpec
		if err := json.Unmarshal(o.Spec, &spec); err == nil && !spec.Drain {
			s.err = errors.New("the drain was canceled")
		}
	}
	if c := meta.FindCondition(status.Conditions, shown); c != nil && c.Status != meta.ConditionTrue {
		s.message = cmp.Or(c.Message, c.Reason)
		s.progress = status.Progress
		if goal == resource.Deleted {
			s.reason += ": " + s.message
		}
	}
	// An object that stalled earlier, such as a failed migration, can still be deleted.
	stallIsFatal := goal == resource.Ready || goal == drained || goal == enrolled
	if c := meta.FindCondition(status.Conditions, meta.ConditionStalled); c != nil && c.Status == meta.ConditionTrue && stallIsFatal {
		s.err = stallError(*c)
	}
	return s
}

// display prints messages as they change, and the progress of a transfer.
type display struct {
	screen *ui.Screen
	last   string // identifies the last line that was printed
}

func (a *app) newDisplay() *display { return &display{screen: ui.NewScreen(a.Err, a.Getenv)} }

var percentage = regexp.MustCompile(` ?\(\d+%\)`)

// show prints message if it is new. If p is not nil, it adds the progress: a terminal gets one line
// that is redrawn, and other output gets a new line for each tenth of the transfer.
func (d *display) show(message string, p *atlasv1.Progress) {
	key := message
	if p != nil {
		key = percentage.ReplaceAllString(message, "")
		message = key + ": " + formatBytes(p.Bytes)
		if p.TotalBytes > 0 {
			percent := min(100*p.Bytes/p.TotalBytes, 100)
			message += fmt.Sprintf(" of %s (%d%%)", formatBytes(p.TotalBytes), percent)
			key += fmt.Sprint(percent / 10)
		}
		if d.screen.IsTerminal() {
			d.screen.Draw([]string{message})
			return
		}
	}
	if message != "" && key != d.last {
		d.last = key
		d.screen.Println(message)
	}
}

func (d *display) clear() { d.screen.Draw(nil) }

func formatBytes(n int64) string { return cmp.Or(ui.Bytes(n), "0 MiB") }
