package bento

import (
	"context"
	"errors"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// Adopt takes over a pipeline that an earlier agent started.
func (e *Engine) Adopt(ctx context.Context, s engine.Spec) (engine.Run, error) {
	err := e.checkCommands(ctx, s.Content)
	if err != nil {
		return nil, err
	}
	r := &run{spec: s, ready: make(chan struct{})}
	if r.process, err = e.config.Supervisor.Adopt(ctx, s.Token, r.observer()); err != nil {
		return nil, err
	}
	return r, nil
}

// checkCommands returns an error if content runs commands that are now disabled. To keep adoption
// fast, it lints only configs that mention such a component, or that could hide its name in an
// escape sequence or a tagged value.
func (e *Engine) checkCommands(ctx context.Context, content string) error {
	mentioned := func(name string) bool { return strings.Contains(content, name) }
	if !e.config.NoCommands || !slices.ContainsFunc(append([]string{`\`, "!!"}, commandComponents...), mentioned) {
		return nil
	}
	lints, err := e.config.Lint(ctx, content)
	for _, l := range lints {
		if strings.Contains(l.Message, engine.CommandsDisabled) {
			return errors.New(l.Message)
		}
	}
	return err
}

func (r *run) observer() supervise.Observer {
	return supervise.Observer{Output: r.output, Status: r.handleEvent, Stopping: r.spec.Stopping, Recall: r.spec.Recall}
}

func (r *run) Detach() { r.process.Detach() }

func (r *run) Release() { r.process.Release() }
