package bento

import (
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/warpstreamlabs/bento/public/bloblang"
	"github.com/warpstreamlabs/bento/public/service"

	"freehold.dev/freehold/internal/agent/engine"
)

// commandComponents are the components that run commands.
var commandComponents = []string{"command", "subprocess"}

var errCommandsDisabled = errors.New("the command and subprocess components are " + engine.CommandsDisabled)

func (c *instance) runsCommands() bool { return slices.Contains(commandComponents, c.name) }

// mayRunCommands also counts a dynamic input or output, which adds components while it runs.
func (c *instance) mayRunCommands() bool { return c.runsCommands() || c.name == "dynamic" }

// environment returns the components for j, and provides its secrets and variables to all Bloblang
// in this process. Bento cannot remove a component, so those in j.DisabledComponents are replaced with ones
// that fail.
func (j *job) environment() (*service.Environment, error) {
	env := service.NewEnvironment()
	env.UseBloblangEnvironment(bloblang.GlobalEnvironment())
	// Parts of Bento, such as error_handling, look functions up only in the global environment.
	errs := []error{registerSecrets(bloblang.GlobalEnvironment(), j.NamedSecrets)}
	for name, value := range j.Variables {
		errs = append(errs, os.Setenv(name, value))
	}
	for _, name := range j.DisabledComponents {
		disabled := fmt.Errorf("%s is %s", name, engine.CommandsDisabled)
		spec := service.NewConfigSpec().Field(service.NewAnyField(""))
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

// lintEnvironment returns an environment that reads no files: each import yields an unused map.
func lintEnvironment() (*service.Environment, error) {
	env := schemaEnvironment()
	functions := bloblang.NewEnvironment()
	err := registerSecrets(functions, nil)
	imports := 0
	env.UseBloblangEnvironment(functions.WithCustomImporter(func(string) ([]byte, error) {
		imports++
		return fmt.Appendf(nil, "map imported_%d {\nroot = this\n}\nroot = this", imports), nil
	}))
	return env, err
}

// registerSecrets adds the function secret to env.
func registerSecrets(env *bloblang.Environment, values map[string][]byte) error {
	spec := bloblang.NewPluginSpec().Param(bloblang.NewStringParam("name"))
	return env.RegisterFunctionV2("secret", spec, func(args *bloblang.ParsedParams) (bloblang.Function, error) {
		name, err := args.GetString("name")
		value, ok := values[name]
		if err == nil && !ok {
			err = fmt.Errorf("secret %q is not named in the config", name)
		}
		return func() (any, error) { return string(value), nil }, err
	})
}
