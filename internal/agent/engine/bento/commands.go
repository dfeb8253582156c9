package bento

import (
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// commandComponents are the components that run commands.
var commandComponents = []string{"command", "subprocess"}

// LintCommands returns an error for each component that runs a command. content must pass [Lint].
func LintCommands(content string) []hubv1.Lint {
	lints := benthosLints(content, commandComponents...)
	for i := range lints {
		lints[i].Message = "the command and subprocess components are " + engine.CommandsDisabled
	}
	return lints
}
