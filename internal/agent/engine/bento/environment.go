package bento

import (
	"errors"
	"fmt"
	"slices"

	"github.com/warpstreamlabs/bento/public/bloblang"
	"github.com/warpstreamlabs/bento/public/service"

	"freehold.dev/freehold/internal/agent/engine"
)

// environment returns the available components. Bloblang imports are disabled so that a config is
// self-contained. Bento cannot remove a component, so the inputs, processors and outputs named in
// without are replaced with ones that fail.
func environment(without ...string) (*service.Environment, error) {
	env := service.NewEnvironment()
	env.UseBloblangEnvironment(bloblang.GlobalEnvironment().WithDisabledImports())
	var errs []error
	for _, name := range without {
		disabled := fmt.Errorf("%s is %s", name, engine.CommandsDisabled)
		spec := service.NewConfigSpec().Field(service.NewAnyField("")).LintRule(fmt.Sprintf("root = %q", disabled))
		errs = append(errs,
			env.RegisterInput(name, spec, func(*service.ParsedConfig, *service.Resources) (service.Input, error) {
				return nil, disabled
			}),
			env.RegisterProcessor(name, spec, func(*service.ParsedConfig, *service.Resources) (service.Processor, error) {
				return nil, disabled
			}),
			env.RegisterOutput(name, spec, func(*service.ParsedConfig, *service.Resources) (service.Output, int, error) {
				return nil, 0, disabled
			}))
	}
	return env, errors.Join(errs...)
}

// isAllowedVariable reports whether a config may refer to ${name}.
func isAllowedVariable(name string) bool {
	return slices.Contains([]string{"FREEHOLD_STREAM", "FREEHOLD_NODE", "HOME", "TMPDIR", "TZ", "USER"}, name)
}
