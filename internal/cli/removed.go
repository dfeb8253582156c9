package cli

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"
)

// replacements maps the removed noun-first commands to their verb-first equivalents.
var replacements = map[string]map[string]string{
	"stream": {
		"list": "get streams", "show": "describe stream", "remove": "delete stream", "rm": "delete stream", "delete": "delete stream",
		"run": "run stream", "start": "start stream", "stop": "stop stream", "restart": "restart stream",
		"rollback": "rollback stream", "logs": "logs stream", "top": "top streams", "watch": "watch streams",
	},
	"node": {
		"list": "get nodes", "show": "describe node", "register": "create node", "delete": "delete node",
		"enrol": "enroll node", "enroll": "enroll node", "configure": "configure node", //nolint:misspell // the old command's name
	},
	"config": {
		"list": "get config-versions", "show": "describe config-version",
		"publish": "create config-version", "validate": "create config-version --dry-run",
	},
	"user": {
		"list": "get users", "show": "describe user", "create": "create user", "delete": "delete user",
		"set-role": "set role", "set-password": "set password",
	},
	"operation": {"list": "get operations", "show": "describe operation", "cancel": "cancel operation"},
	"token":     {"list": "get tokens", "create": "create token", "revoke": "delete token", "delete": "delete token"},
	"state":     {"list": "get state-versions", "get": "export state-version", "restore": "rollback tenant"},
	"applies":   {"list": "get applies", "--log": "logs apply"},
}

// removedCommands returns hidden commands that fail with the name of their replacement.
func (a *app) removedCommands() []*cobra.Command {
	var commands []*cobra.Command
	for noun, verbs := range replacements {
		cmd := &cobra.Command{Use: noun, Hidden: true, DisableFlagParsing: true}
		cmd.RunE = func(_ *cobra.Command, args []string) error {
			replacement := verbs["list"]
			if i := slices.IndexFunc(args, func(arg string) bool { return verbs[arg] != "" }); i >= 0 {
				replacement = verbs[args[i]]
			}
			return fmt.Errorf("commands start with a verb: use 'freehold %s'", replacement)
		}
		if noun == "config" { // kubectl's names for the context commands
			cmd.AddCommand(a.contextCommands("get-contexts", "current-context", "use-context", "delete-context")...)
		}
		commands = append(commands, cmd)
	}
	return commands
}
