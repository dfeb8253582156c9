package lint

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/kernel/confine"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/retry"
)

// Limits bound the cost of linting one config.
type Limits = confine.Limits

// Config configures a Linter.
type Config struct {
	// Command is the argv of a command that calls [Main]. The default is the [Subcommand] of the
	// running binary, which works even after an upgrade has replaced or deleted its file.
	Command []string
	Limits  Limits
	// Wait is how long a config may wait for a child process.
	Wait time.Duration
	// Rules apply to pipelines.
	Rules  bento.Rules
	Logger *slog.Logger
}

// Subcommand is the name of the hidden subcommand that calls [Main].
const Subcommand = "lint-config"

const (
	// slots is the number of concurrent child processes.
	slots = 2
	// cacheSize is the number of valid configs that are not linted again.
	cacheSize = 1024
	// The pause between the retries of [Linter.Run] doubles from minProbePause to maxProbePause, because a child
	// that times out on an overloaded machine adds to the load.
	minProbePause = 2 * time.Second
	maxProbePause = time.Minute
)

// Linter lints configs in child processes. It is safe for concurrent use.
type Linter struct {
	config Config
	queue  *ratelimit.Queue
	// valid holds the warnings of valid configs.
	valid *lru.Cache[digest, []hubv1.Lint]

	mu sync.Mutex
	// failure is the error of the latest child process.
	failure error
}

type digest struct {
	engine hubv1.Engine
	sum    [sha256.Size]byte
}

// New returns a Linter.
func New(c Config) *Linter {
	if c.Command == nil {
		c.Command = []string{"/proc/self/exe", Subcommand}
	}
	valid, _ := lru.New[digest, []hubv1.Lint](cacheSize) // fails only for a size below 1
	return &Linter{config: c, queue: ratelimit.NewQueue(slots, c.Wait), valid: valid}
}

// Lint returns up to 100 errors, then up to 20 warnings. A config that exceeds one of the [Limits]
// gets a lint error that says so. Each caller runs one child process at a time, so that none can
// starve the others.
//
// It returns [ratelimit.ErrBusy] if no slot became free within Config.Wait, and the cause of ctx if
// that is done. Any other error means that the child failed for a reason other than the config.
func (l *Linter) Lint(ctx context.Context, caller string, engine hubv1.Engine, content string) ([]hubv1.Lint, error) {
	key := digest{engine, sha256.Sum256([]byte(content))}
	if warnings, ok := l.valid.Get(key); ok {
		return warnings, nil
	}
	lints, err := l.lint(ctx, caller, engine, content)
	if errs, warnings := hubv1.SplitLints(lints); err == nil && len(errs) == 0 {
		l.valid.Add(key, warnings)
	}
	return lints, err
}

func (l *Linter) lint(ctx context.Context, caller string, engine hubv1.Engine, content string) ([]hubv1.Lint, error) {
	release, err := l.queue.Acquire(ctx, caller)
	if err != nil {
		return nil, err
	}
	defer release()
	lints, err := runChild(ctx, l.config.Command, job{Engine: engine, Rules: l.config.Rules, Limits: l.config.Limits}, content)
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	if err != nil {
		err = fmt.Errorf("run the config linter: %w", err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil && l.failure == nil {
		l.config.Logger.ErrorContext(ctx, "config linter failed", "error", err)
	}
	l.failure = err
	return lints, err
}

// Health returns the error of the latest child process, unless the config caused it.
func (l *Linter) Health() (string, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return "", l.failure
}

// Run keeps [Linter.Health] current even when nothing calls Lint, until ctx is canceled. It lints an
// empty config at the start, and again with backoff while Health returns an error.
func (l *Linter) Run(ctx context.Context) error {
	probes := 0
	for first := true; ; first = false {
		if _, err := l.Health(); first || err != nil {
			_, _ = l.lint(ctx, "", hubv1.EngineNode, "{}") // records its own failure
			probes++
		} else {
			probes = 0
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(retry.Delay(probes, minProbePause, maxProbePause)):
		}
	}
}
