// Package hub implements the commands for nodes and streams. It also adapts the Hub API, which has
// its own routes and shapes, to the metadata/spec/status objects that the generic verbs use.
package hub

import (
	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/resource"
)

var (
	nodeColumn = resource.LabelColumn("NODE", hubv1.LabelNode)
	nameColumn = meta.Column{Name: "NAME", JSONPath: "{.metadata.name}"}
	ageColumn  = meta.Column{Name: "AGE", JSONPath: "{.metadata.createdAt}", Format: meta.FormatAge}
	// sinceColumn relies on Ready being the first condition.
	sinceColumn = meta.Column{Name: "SINCE", JSONPath: "{.status.conditions[0].lastTransitionTime}", Format: meta.FormatAge}
)

type app struct{ *resource.Registry }

// Register adds the Hub kinds to r and returns the KIND subcommands of each verb.
func Register(r *resource.Registry) map[string][]*cobra.Command {
	a := &app{r}
	r.Register(a.nodeKind(), configVersionKind(), componentKind(), a.streamKind(), operationKind(), variableKind())
	r.Extend("Rollout", resource.Hooks{Normalize: normalizeRollout, EncodeSpec: encodeConfig, MakePortable: inlineRolloutConfig})
	return map[string][]*cobra.Command{
		"create":    {a.createNodeCommand(), a.createNodeTokenCommand(), a.createConfigVersionCommand()},
		"run":       {a.runCommand()},
		"start":     {a.setStateCommand(hubv1.StateRunning, "Start a stream with its current configuration")},
		"stop":      {a.setStateCommand(hubv1.StateStopped, "Stop a stream after it delivers the messages in flight")},
		"restart":   {a.restartCommand()},
		"rollback":  {a.rollbackStreamCommand(), a.rollbackNodeCommand()},
		"configure": {a.configureCommand()},
		"set":       {a.setVariableCommand(), a.setSecretCommand()},
		"unset":     {a.unsetVariableCommand()},
		"enroll":    {a.enrollCommand()},
		"cordon":    {a.cordonCommand()},
		"drain":     {a.drainCommand()},
		"uncordon":  {a.uncordonCommand()},
		"cancel":    {a.cancelCommand()},
		"export":    {a.exportCommand()},
		"get":       {a.getDeadLettersCommand()},
		"replay":    {a.replayCommand()},
		"purge":     {a.purgeDeadLettersCommand(), a.purgeBufferCommand()},
		"logs":      {a.logsCommand()},
		"top":       {a.topCommand()},
	}
}
