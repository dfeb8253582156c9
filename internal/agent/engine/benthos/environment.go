package benthos

import (
	"slices"

	// The components of the core register themselves.
	_ "github.com/redpanda-data/benthos/v4/public/components/io"
	_ "github.com/redpanda-data/benthos/v4/public/components/pure"

	"github.com/redpanda-data/benthos/v4/public/bloblang"
	"github.com/redpanda-data/benthos/v4/public/service"

	"freehold.dev/freehold/internal/agent/engine/benthos/natsjetstream"
	"freehold.dev/freehold/internal/agent/engine/benthos/postgres"
)

// excludedComponents need standard input or the shared HTTP server, which streams do not have.
var excludedComponents = []string{"stdin", "dynamic"}

// environment returns the available components, without the named ones. Bloblang imports are
// disabled so that a config is self-contained.
func environment(without ...string) (*service.Environment, error) {
	env := service.NewEnvironment().Without(slices.Concat(excludedComponents, without)...)
	env.UseBloblangEnvironment(bloblang.GlobalEnvironment().WithDisabledImports())
	for _, register := range []func(*service.Environment) error{natsjetstream.Register, postgres.Register} {
		if err := register(env); err != nil {
			return nil, err
		}
	}
	return env, nil
}

// isAllowedVariable reports whether a config may refer to ${name}.
func isAllowedVariable(name string) bool {
	return slices.Contains([]string{"FREEHOLD_STREAM", "FREEHOLD_NODE", "HOME", "TMPDIR", "TZ", "USER"}, name)
}
