// Package lint validates configs for all engines. It executes nothing and does no I/O.
package lint

import (
	"context"
	"fmt"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/benthos"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/nodeconfig"
)

// Linter validates configs.
type Linter struct{}

// New returns a Linter.
func New() Linter { return Linter{} }

const maxLints = 100

// Lint returns up to 100 errors found in content. It fails if the engine is unknown.
func (Linter) Lint(ctx context.Context, engine hubv1.Engine, content string) ([]hubv1.Lint, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if len(content) > hubv1.MaxConfigSize {
		return []hubv1.Lint{{Line: 1, Column: 1, Message: fmt.Sprintf("config exceeds %d bytes", hubv1.MaxConfigSize)}}, nil
	}
	var lints []hubv1.Lint
	switch engine {
	case hubv1.EngineBenthos:
		lints = benthos.Lint(content)
	case hubv1.EngineProcess:
		lints = process.Lint(content)
	case hubv1.EngineNode:
		_, lints = nodeconfig.Parse(content)
	default:
		return nil, fmt.Errorf("unknown engine %q", engine)
	}
	return lints[:min(len(lints), maxLints)], nil
}
