// Package check implements "freehold check hosts", which tests hosts with temporary VMs.
//
// Each host gets one VM. The checks run one after another, each on several hosts at a time. The status of
// an object only says when to look; a check passes on what probe.py observes inside the guests.
package check

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
)

// Options configures a run.
type Options struct {
	Image string
	// Outbound is the URL that the guests fetch. If it is empty, that check is skipped.
	Outbound string
	// Skip names the checks to leave out.
	Skip []string
	// Parallel is the number of hosts that are checked at a time.
	Parallel int
	// Timeout limits each wait.
	Timeout  time.Duration
	Progress io.Writer
	Probe    Probe
}

// Outcome is how a check has ended.
type Outcome string

// Outcomes.
const (
	Passed  Outcome = "passed"
	Failed  Outcome = "failed"
	Skipped Outcome = "skipped"
)

// Result is the outcome of one check of one host.
type Result struct {
	Host    string  `json:"host"`
	Check   string  `json:"check"`
	Outcome Outcome `json:"result"`
	// Detail is what was observed, or why the check has failed or was skipped.
	Detail string `json:"detail"`
}

// skipError is why a check cannot apply.
type skipError string

func (e skipError) Error() string { return string(e) }

func skipf(format string, args ...any) error { return skipError(fmt.Sprintf(format, args...)) }

// check is a test of a host whose guest has booted.
type check struct {
	name string
	// test returns what it has observed.
	test func(s *step, ctx context.Context, p pair) (string, error)
}

// checks is in the order of execution. The migration is last, because it takes the guests off their hosts.
var checks = []check{
	{"kvm", (*step).checkKVM},
	{"network", (*step).checkNetwork},
	{"dns", (*step).checkDNS},
	{"outbound", (*step).checkOutbound},
	{"address", (*step).checkAddress},
	{"backup", (*step).checkBackup},
	{"migration", (*step).checkMigration},
}

// run is one execution of the checks.
type run struct {
	Options
	client *client.Client
	id     string

	// pool returns the default address pool, as it was at the first call.
	pool func() (*addressPool, error)

	mu      sync.Mutex // guards results and Progress
	results []Result
}

// Run checks hosts, and returns the results ordered by host. It deletes what it has created even if ctx is
// canceled. Once the checks have begun, it returns the results even together with an error.
func Run(ctx context.Context, c *client.Client, hosts []string, o Options) ([]Result, error) {
	r := &run{Options: o, client: c, id: strings.ToLower(rand.Text()[:8])}
	r.pool = sync.OnceValues(func() (*addressPool, error) { return r.defaultPool(ctx) })
	if err := r.removeLeftovers(ctx); err != nil {
		return nil, fmt.Errorf("look for the leftovers of earlier runs: %w", err)
	}
	var heartbeat sync.WaitGroup
	alive, stop := context.WithCancel(ctx)
	heartbeat.Go(func() { r.heartbeat(alive) })
	guests := r.bootAll(ctx, hosts)
	for _, c := range checks {
		r.checkAll(ctx, c, guests)
	}
	stop()
	heartbeat.Wait()

	interrupted := ctx.Err()
	err := r.remove(context.WithoutCancel(ctx), r.id)
	if err != nil {
		err = fmt.Errorf("%w; the next run deletes what is left", err)
	}
	slices.SortStableFunc(r.results, func(a, b Result) int { return strings.Compare(a.Host, b.Host) })
	return r.results, cmp.Or(err, interrupted)
}

// bootAll returns a guest for each host, whether or not it has booted.
func (r *run) bootAll(ctx context.Context, hosts []string) (guests []*guest) {
	var group errgroup.Group
	group.SetLimit(r.Parallel)
	for i, host := range hosts {
		g := &guest{host: host, vm: fmt.Sprint(atlasv1.CheckPrefix(r.id), i+1)}
		guests = append(guests, g)
		group.Go(func() error {
			r.record(ctx, g.host, "boot", func(s *step) (string, error) { return s.boot(ctx, g) })
			return nil
		})
	}
	_ = group.Wait() // failures are results
	return guests
}

func (r *run) checkAll(ctx context.Context, c check, guests []*guest) {
	var usable []*guest
	for _, g := range guests {
		switch {
		case slices.Contains(r.Skip, c.name):
			r.add(Result{g.host, c.name, Skipped, "excluded by --skip"})
		case !g.usable:
			r.add(Result{g.host, c.name, Skipped, "the host has no working guest"})
		default:
			usable = append(usable, g)
		}
	}
	for _, round := range ring(usable) {
		var group errgroup.Group
		group.SetLimit(r.Parallel)
		for _, p := range round {
			group.Go(func() error {
				r.record(ctx, p.guest.host, c.name, func(s *step) (string, error) { return c.test(s, ctx, p) })
				return nil
			})
		}
		_ = group.Wait() // failures are results
	}
}

// record runs a check and adds its result. The check counts as skipped if ctx is done before it ends.
func (r *run) record(ctx context.Context, host, name string, test func(*step) (string, error)) {
	if ctx.Err() != nil {
		r.add(Result{host, name, Skipped, "the command was interrupted before this check"})
		return
	}
	s := &step{r, host + " " + name}
	detail, err := test(s)
	if ctx.Err() != nil {
		r.add(Result{host, name, Skipped, "the command was interrupted during this check"})
		return
	}
	result := Result{host, name, Passed, detail}
	if reason, skipped := errors.AsType[skipError](err); skipped {
		result = Result{host, name, Skipped, string(reason)}
	} else if err != nil {
		result = Result{host, name, Failed, err.Error()}
	}
	r.notef("%s: %s: %s", s.title, result.Outcome, result.Detail)
	r.add(result)
}

func (r *run) add(result Result) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.results = append(r.results, result)
}

// notef prints a line of progress.
func (r *run) notef(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, _ = fmt.Fprintf(r.Progress, format+"\n", args...)
}
