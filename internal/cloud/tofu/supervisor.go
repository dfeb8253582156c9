package tofu

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"strconv"
	"sync"
	"syscall"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// lockFD is the descriptor on which the supervisor and tofu inherit the directory lock.
const lockFD = 3

// parallelism exceeds OpenTofu's default of 10, because operations mostly wait for machines.
const parallelism = "-parallelism=32"

// flushTimeout is how long a finished run tries to upload its remaining states.
const flushTimeout = 5 * time.Second

// RunMain implements the supervisor, the hidden subcommand "tofu-run <dir> <run>", and returns its
// exit code. It must be started by [Dir.Start], which passes the directory lock as descriptor 3 and
// a [Request] on standard input.
func RunMain(ctx context.Context, args []string, providers Providers) int {
	if len(args) != 2 {
		fmt.Fprintln(os.Stderr, supervisorUsage)
		return 2
	}
	syscall.Umask(0o077)
	// The run must survive the server's exit.
	signal.Ignore(syscall.SIGHUP, syscall.SIGPIPE)
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT)
	defer signal.Stop(signals)

	s := &supervisor{
		dir: Dir(args[0]), run: args[1], providers: providers,
		lock: os.NewFile(lockFD, "run.lock"),
	}
	syscall.CloseOnExec(lockFD)
	raw, err := io.ReadAll(os.Stdin)
	if err == nil {
		err = json.Unmarshal(raw, &s.req)
	}
	if err != nil || s.req.Run != s.run {
		// The server died before sending the request. Nothing has run yet.
		fmt.Fprintln(os.Stderr, "tofu-run: no request on standard input")
		return 2
	}
	if err := s.main(ctx, signals); err != nil {
		fmt.Fprintln(os.Stderr, s.redact.text(err.Error()))
		return 1
	}
	return 0
}

type supervisor struct {
	dir       Dir
	run       string
	providers Providers
	lock      *os.File
	req       Request
	redact    redactor
	log       *os.File
	proxy     *proxy
	servers   *providerServers
	started   time.Time
	// plan and changes are copied to the outcome.
	plan    string
	changes []cloudv1.PlanChange

	mu       sync.Mutex
	progress Progress
	written  time.Time
	// stopped is the reason the run was stopped, if it was.
	stopped Result
	tofuPID int
}

// main runs the stages and writes the outcome. If it returns an error, no outcome was written.
func (s *supervisor) main(ctx context.Context, signals chan os.Signal) error {
	s.started = time.Now()
	s.redact.known = append(cloudSecrets(), s.req.Passphrase, s.req.Credential)
	if err := s.open(); err != nil {
		return err
	}
	defer s.log.Close() //nolint:errcheck // logging is best effort
	s.setPhase(PhasePreparing, "")

	// Detach from the caller's context, which a signal cancels. The watchdog handles signals instead,
	// so that tofu has time to save its state.
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	var err error
	if s.proxy, err = newProxy(ctx, s.dir, &s.req); err != nil {
		return err
	}
	defer s.proxy.close()
	s.redact.known = append(s.redact.known, s.proxy.password)
	if s.servers, err = serve(ctx, s.providers, &s.req); err != nil {
		return err
	}
	defer s.servers.stop()

	var background sync.WaitGroup
	background.Go(func() { s.proxy.forward(ctx) })
	background.Go(func() { s.watchdog(ctx, signals) })
	if s.req.Lease != nil {
		background.Go(func() { s.guardLease(ctx, signals) })
	}

	outcome := s.stages(ctx)
	s.setPhase(PhaseSaving, "")
	cancel()
	background.Wait()
	s.proxy.flush(context.Background(), flushTimeout)

	s.setPhase(PhaseDone, "")
	s.mu.Lock()
	s.progress.failUnfinished()
	outcome.Progress = s.progress
	s.mu.Unlock()
	outcome.Run = s.run
	outcome.Started = s.started
	outcome.Finished = time.Now()
	outcome.Plan = s.plan
	outcome.Changes = s.changes
	return writeJSON(s.dir.outcome(s.run), outcome)
}

func (s *supervisor) open() error {
	if err := os.MkdirAll(s.dir.spool(s.run), 0o700); err != nil {
		return fmt.Errorf("create state spool: %w", err)
	}
	if err := os.MkdirAll(s.dir.work(), 0o700); err != nil {
		return fmt.Errorf("create working directory: %w", err)
	}
	// The PID file lets the server distinguish the supervisor from tofu.
	if err := replaceFile(filepath.Join(s.dir.run(s.run), "supervisor.json"), []byte(strconv.Itoa(os.Getpid()))); err != nil {
		return fmt.Errorf("write PID file: %w", err)
	}
	log, err := os.OpenFile(s.dir.Log(s.run), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return fmt.Errorf("create run log: %w", err)
	}
	s.log = log
	return nil
}

// stages runs the stages in order until one fails or is blocked.
func (s *supervisor) stages(ctx context.Context) Outcome {
	for _, stage := range s.req.Stages {
		blocked, err := s.stage(ctx, stage)
		if err == nil && len(blocked) == 0 {
			continue
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		o := Outcome{Result: Failed, Blocked: blocked}
		var f *Failure
		var failed failedError
		switch {
		case len(blocked) > 0:
			o.Result = Blocked
			f = &Failure{Phase: s.progress.Phase, Summary: "The plan would destroy or replace resources that are not marked for removal"}
		case errors.As(err, &failed):
			f = failed.Failure
		default:
			f = &Failure{Phase: s.progress.Phase, Summary: s.redact.text(err.Error()), NotStarted: errors.Is(err, errNotStarted)}
		}
		if s.stopped != "" {
			o.Result = s.stopped
		}
		o.Error = f
		return o
	}
	return Outcome{Result: Succeeded}
}

// failedError is a Failure as an error.
type failedError struct{ *Failure }

func (f failedError) Error() string { return f.String() }

// stage plans, checks and applies one configuration. It returns the changes that the guard blocked.
func (s *supervisor) stage(ctx context.Context, stage Stage) (blocked []string, err error) {
	s.setPhase(PhasePreparing, stage.Name)
	if s.req.Lease != nil {
		if err := s.awaitUpload(); err != nil {
			return nil, err
		}
	}
	config := filepath.Join(s.dir.work(), "main.tf.json")
	if err := replaceFile(config, stage.Config); err != nil {
		return nil, fmt.Errorf("write the configuration of stage %s: %w", stage.Name, err)
	}
	if err := s.initialize(ctx, stage.Config); err != nil {
		return nil, err
	}

	s.setPhase(PhasePlanning, stage.Name)
	if len(s.req.State) == 0 && !s.req.PlanOnly {
		return nil, s.applyInitial(ctx, stage)
	}
	plan := filepath.Join(s.dir.work(), "plan")
	defer os.Remove(plan) //nolint:errcheck // the next plan overwrites it
	args := []string{"plan", "-json", "-input=false", "-detailed-exitcode", "-lock-timeout=10s", parallelism, "-out=" + plan}
	var scan planScan
	observe := func(l line) {
		s.observe(l)
		scan.observe(l)
	}
	code, err := s.tofu(ctx, observe, append(args, stage.flags()...)...)
	if err != nil {
		return nil, err
	}
	if code != exitChanges {
		return nil, nil
	}

	s.setPhase(PhaseChecking, stage.Name)
	if s.req.PlanOnly || !scan.safe() {
		blocked, err := s.check(ctx, stage, plan)
		if err != nil || len(blocked) > 0 || s.req.PlanOnly {
			return blocked, err
		}
	}

	s.setPhase(PhaseApplying, stage.Name)
	_, err = s.tofu(ctx, s.observe, "apply", "-json", "-input=false", "-lock-timeout=10s", parallelism, plan)
	return nil, err
}

// check returns the changes in a saved plan that the guard blocks, unless that plan is approved. A
// plan-only run records its changes instead.
func (s *supervisor) check(ctx context.Context, stage Stage, plan string) (blocked []string, err error) {
	shown, err := s.capture(ctx, "show", "-json", plan)
	if err != nil {
		return nil, err
	}
	p, err := ReadPlan(shown)
	if err != nil {
		return nil, err
	}
	s.plan = p.id(s.req.Passphrase, stage.Config)
	if s.req.PlanOnly {
		s.changes = append(s.changes, p.changes(s.req.Guard, s.redact)...)
		return nil, nil
	}
	if s.plan == s.req.Guard.Approved {
		return nil, nil
	}
	return s.req.Guard.Check(p), nil
}

// applyInitial plans and applies in one command, saving a process and a key derivation. It bypasses
// the guard, which is safe only because the run started without a state.
func (s *supervisor) applyInitial(ctx context.Context, stage Stage) error {
	args := []string{"apply", "-json", "-input=false", "-auto-approve", "-lock-timeout=10s", parallelism}
	observe := func(l line) {
		s.observe(l)
		if l.Type == "change_summary" && l.Changes != nil && l.Changes.Operation == "plan" {
			s.setPhase(PhaseApplying, stage.Name)
		}
	}
	_, err := s.tofu(ctx, observe, append(args, stage.flags()...)...)
	return err
}

func (s Stage) flags() []string {
	var flags []string
	if s.Destroy {
		flags = append(flags, "-destroy")
	}
	for _, address := range s.Exclude {
		flags = append(flags, "-exclude="+address)
	}
	return flags
}

func (s *supervisor) setPhase(phase Phase, stage string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.progress.Phase = phase
	s.progress.Updated = time.Now()
	if stage != "" {
		s.progress.Stage = stage
	}
	s.publish(true)
}

func (s *supervisor) observe(l line) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.progress.observe(l, time.Now()) {
		s.publish(l.Type != "planned_change")
	}
}

// publish writes the progress file, throttled unless now is set. It skips fsync because the outcome
// includes the final progress.
func (s *supervisor) publish(now bool) {
	if !now && time.Since(s.written) < 100*time.Millisecond {
		return
	}
	s.written = time.Now()
	raw, err := json.Marshal(s.progress)
	if err != nil {
		return
	}
	_ = replaceFile(s.dir.progress(s.run), raw)
}

// watchdog stops tofu at the deadline or when the supervisor receives a signal.
func (s *supervisor) watchdog(ctx context.Context, signals <-chan os.Signal) {
	deadline := time.NewTimer(time.Until(s.req.Deadline))
	defer deadline.Stop()
	reason := TimedOut
	select {
	case <-ctx.Done():
		return
	case <-signals:
		reason = Interrupted
	case <-deadline.C:
	}
	s.stop(reason)
	// Escalate if tofu does not exit. Stopping the providers fails any hung call, which still lets
	// tofu save its state. Killing it is the last resort.
	for _, force := range []func(){s.servers.stop, s.kill} {
		select {
		case <-ctx.Done():
			return
		case <-time.After(s.req.Grace / 2):
			force()
		}
	}
}

// stop interrupts the running tofu command, if any, and prevents further commands from starting.
func (s *supervisor) stop(reason Result) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = reason
	if s.tofuPID > 0 {
		_ = syscall.Kill(s.tofuPID, syscall.SIGINT)
	}
}

// kill kills tofu's whole process group.
func (s *supervisor) kill() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.tofuPID > 0 {
		_ = syscall.Kill(-s.tofuPID, syscall.SIGKILL)
	}
}
