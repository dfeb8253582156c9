package nodeconfig

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
)

const maxVariables = 1000

// Variable looks up a variable in c and then, unless that source is disabled, in the agent's
// environment, which may be nil.
func (c *Config) Variable(name string, environment func(string) (string, bool)) (value string, defined bool) {
	if value, ok := c.Variables[name]; ok {
		return value, true
	}
	disabled := c.VariablesFromEnvironment != nil && !*c.VariablesFromEnvironment
	if disabled || environment == nil || strings.HasPrefix(name, hubv1.ReservedVariablePrefix) {
		return "", false
	}
	return environment(name)
}

func (c *Config) lintVariables(report func(message string, at ...string)) {
	if len(c.Variables) > maxVariables {
		report(fmt.Sprintf("variables: must have at most %d entries", maxVariables), "variables")
		return
	}
	sum := 0
	for _, name := range slices.Sorted(maps.Keys(c.Variables)) {
		sum += len(name) + len(c.Variables[name])
		if err := checkVariable(name, c.Variables[name]); err != nil {
			report(fmt.Sprintf("invalid variable %.140q: %v", name, err), "variables", name)
		}
	}
	if sum > hubv1.MaxVariablesSum {
		report(fmt.Sprintf("variables: names and values must total at most %d KiB", hubv1.MaxVariablesSum>>10), "variables")
	}
}

func checkVariable(name, value string) error {
	return cmp.Or(hubv1.KindFleetVariable.ValidateName(name), hubv1.KindFleetVariable.ValidateValue(value))
}
