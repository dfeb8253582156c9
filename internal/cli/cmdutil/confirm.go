package cmdutil

import (
	"bufio"
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/ui"
)

// ErrDeclined means that the user did not confirm a destructive step.
var ErrDeclined = errors.New("canceled, because it was not confirmed")

// YesFlag defines --yes on a command that asks for confirmation.
func (e *Env) YesFlag(cmd *cobra.Command) {
	cmd.Flags().BoolVarP(&e.yes, "yes", "y", false, "on a terminal, do not ask before deleting or wiping anything")
}

// Asks reports whether destructive steps need confirmation: on a terminal, without --yes.
func (e *Env) Asks() bool {
	_, ok := ui.Terminal(e.In)
	return ok && !e.yes
}

// Ask prints a question and reports whether the user answers yes.
func (e *Env) Ask(question string) bool {
	e.Notef("%s [y/N] ", question)
	line, _ := bufio.NewReader(e.In).ReadString('\n') // the end of the input means no
	return slices.Contains([]string{"y", "yes"}, strings.ToLower(strings.TrimSpace(line)))
}

// Confirm lists consequences and returns [ErrDeclined] unless the user accepts them. It asks only if
// [Env.Asks] is true and one of them is destructive and new, so a retried write does not ask again.
func (e *Env) Confirm(consequences []meta.Consequence) error {
	needsConsent := func(c meta.Consequence) bool { return c.Effect.Destructive() && !e.accepted[c] }
	if !e.Asks() || !slices.ContainsFunc(consequences, needsConsent) {
		return nil
	}
	e.Notef("This will:\n")
	for _, c := range consequences {
		e.Notef("  %s\n", c)
	}
	if !e.Ask("Continue?") {
		return ErrDeclined
	}
	for _, c := range consequences {
		e.accepted[c] = true
	}
	return nil
}

// ConfirmDryRun is like [Env.Confirm] for the consequences that dryRun returns. It calls dryRun only if
// [Env.Asks] is true.
func (e *Env) ConfirmDryRun(dryRun func() (*meta.DryRun, error)) error {
	if !e.Asks() {
		return nil
	}
	result, err := dryRun()
	if err != nil || result == nil {
		return err
	}
	return e.Confirm(result.Consequences)
}
