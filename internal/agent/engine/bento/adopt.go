package bento

import (
	"context"
	"slices"

	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// Adopt takes over a pipeline that an earlier agent started.
func (e *Engine) Adopt(ctx context.Context, s engine.Spec) (engine.Run, error) {
	err := e.checkCommands(s.Content)
	if err != nil {
		return nil, err
	}
	r := &run{spec: s, ready: make(chan struct{})}
	if r.process, err = e.config.Supervisor.Adopt(ctx, s.Token, r.observer()); err != nil {
		return nil, err
	}
	return r, nil
}

// checkCommands returns an error if content runs commands that are now disabled. The content passed
// the linter when the run started, so it is safe to parse in this process.
func (e *Engine) checkCommands(content string) error {
	if !e.config.NoCommands {
		return nil
	}
	root, lints := parse(content)
	if len(lints) > 0 {
		return engine.InvalidConfig("%s", lints[0].Message)
	}
	keepReferences := func(*pipeline, *value) {}
	if slices.ContainsFunc(load(root, keepReferences).components, (*instance).runsCommands) {
		return errCommandsDisabled
	}
	return nil
}

func (r *run) observer() supervise.Observer {
	return supervise.Observer{Output: r.output, Status: r.handleEvent, Stopping: r.spec.Stopping, RestoreMetadata: r.spec.RestoreMetadata}
}

func (r *run) Detach() { r.process.Detach() }

func (r *run) Release() { r.process.Release() }
