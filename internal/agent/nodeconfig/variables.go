package nodeconfig

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/agent/secrets"
)

// The limits keep the variables well within what a process can have in its environment.
const (
	maxVariables    = 1000
	maxVariableSize = 32 << 10
	maxVariablesSum = 256 << 10
)

// reservedPrefix marks the agent's settings and secrets in its environment.
const reservedPrefix = "FREEHOLD_"

var variableName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]{0,127}$`)

// Variable looks up a variable in c and then, unless that source is disabled, in the agent's
// environment, which may be nil.
func (c *Config) Variable(name string, environment func(string) (string, bool)) (value string, defined bool) {
	if value, ok := c.Variables[name]; ok {
		return value, true
	}
	disabled := c.VariablesFromEnvironment != nil && !*c.VariablesFromEnvironment
	if disabled || environment == nil || strings.HasPrefix(name, reservedPrefix) {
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
	if sum > maxVariablesSum {
		report(fmt.Sprintf("variables: names and values must total at most %d KiB", maxVariablesSum>>10), "variables")
	}
}

func checkVariable(name, value string) error {
	switch {
	case !variableName.MatchString(name):
		return errors.New("a name has up to 128 letters, digits and '_', and does not start with a digit")
	case strings.HasPrefix(name, reservedPrefix):
		return errors.New("the " + reservedPrefix + " prefix is reserved for the agent")
	case len(value) > maxVariableSize:
		return fmt.Errorf("the value must be at most %d KiB", maxVariableSize>>10)
	case strings.ContainsRune(value, 0):
		return errors.New("the value must not contain a NUL byte")
	case secrets.HasReference(value):
		return errors.New("the value cannot refer to a secret; use ${secret:name} in the stream's config")
	}
	return nil
}
