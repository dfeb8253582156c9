package process

import (
	"regexp"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/secrets"
)

var shellVariable = regexp.MustCompile(`\$\{?([A-Za-z_][A-Za-z0-9_]{0,127})`)

// environment returns base, overridden by the node's variables and then by the config's env.
// Variables are not substituted into the config, where ${NAME} may be meant for a shell.
func environment(base []string, c Content, s engine.Spec) ([]string, error) {
	values := map[string]string{}
	for name, value := range c.Env {
		expanded, err := secrets.Expand(value, s.Secret)
		if err != nil {
			return nil, err
		}
		values[name] = expanded
	}
	if s.StateDir != "" {
		values[engine.StateDirVariable] = s.StateDir
	}
	for _, name := range s.Exported {
		if _, set := values[name]; !set {
			values[name], _ = s.Variable(name)
		}
	}
	// Look up the other names that the arguments mention, so that the agent notices if the node
	// defines one later.
	const maxMentions = 1000
	for _, m := range shellVariable.FindAllStringSubmatch(strings.Join(c.Args, " "), maxMentions) {
		name := m[1]
		if _, set := values[name]; !set && s.Variable != nil {
			s.Variable(name)
		}
	}
	env := slices.DeleteFunc(slices.Clone(base), func(variable string) bool {
		name, _, _ := strings.Cut(variable, "=")
		_, set := values[name]
		return set
	})
	for name, value := range values {
		env = append(env, name+"="+value)
	}
	return env, nil
}
