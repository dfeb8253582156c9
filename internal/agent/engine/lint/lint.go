// Package lint validates configs for all engines.
//
// The cost of parsing a config cannot be bounded from within a process: Bloblang's parser recurses
// and backtracks, and a stack overflow is fatal. A [Linter] therefore checks each config in a child
// process that has resource limits and can open neither files nor sockets.
package lint

import (
	"context"
	"fmt"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/nodeconfig"
)

const (
	maxLints    = 100
	maxWarnings = 20
	// maxMessage is in bytes. Messages can quote the config.
	maxMessage = 1 << 10
)

// InProcess lints in the caller's process, without limits. It is for tests, which cannot start
// processes in virtual time.
type InProcess struct{}

// Lint returns up to 100 errors, then up to 20 warnings. It fails if the engine is unknown.
func (InProcess) Lint(_ context.Context, engine hubv1.Engine, content string) ([]hubv1.Lint, error) {
	return check(job{Engine: engine}, content)
}

// job describes the work of a child process. The content is sent separately.
type job struct {
	Engine hubv1.Engine
	Rules  bento.Rules
	Limits Limits
}

func check(j job, content string) ([]hubv1.Lint, error) {
	if len(content) > hubv1.MaxConfigSize {
		return reject("config exceeds %d bytes", hubv1.MaxConfigSize), nil
	}
	var lints []hubv1.Lint
	switch j.Engine {
	case hubv1.EngineBenthos:
		lints = j.Rules.Lint(content)
	case hubv1.EngineProcess:
		lints = process.Lint(content)
	case hubv1.EngineNode:
		_, lints = nodeconfig.Parse(content)
	default:
		return nil, fmt.Errorf("unknown engine %q", j.Engine)
	}
	errs, warnings := hubv1.SplitLints(lints)
	lints = append(errs[:min(len(errs), maxLints)], warnings[:min(len(warnings), maxWarnings)]...)
	nameFields(lints, content)
	for i, l := range lints {
		if len(l.Message) > maxMessage {
			lints[i].Message = strings.ToValidUTF8(l.Message[:maxMessage], "") + "…"
		}
	}
	return lints, nil
}

// reject returns an error that applies to the whole config.
func reject(format string, args ...any) []hubv1.Lint {
	return []hubv1.Lint{{Line: 1, Column: 1, Message: fmt.Sprintf(format, args...)}}
}
