package cmdutil

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/ui"
)

// ErrDeclined means that the user did not confirm a destructive step.
var ErrDeclined = errors.New("canceled, because it was not confirmed")

// ErrInterrupted means that the user aborted a prompt.
var ErrInterrupted = errors.New("interrupted")

// YesFlag defines --yes on a command that asks for confirmation.
func (e *Env) YesFlag(cmd *cobra.Command) {
	cmd.Flags().BoolVarP(&e.yes, "yes", "y", false, "on a terminal, do not ask before deleting or wiping anything")
}

// Asks reports whether destructive steps need confirmation: on a terminal, without --yes.
func (e *Env) Asks() bool {
	_, ok := ui.Terminal(e.keyboard())
	return ok && !e.yes
}

// CannotAsk reports whether there is neither a terminal nor --yes.
func (e *Env) CannotAsk() bool { return !e.yes && !e.Asks() }

// keyboard returns the source of answers. That is standard input or, if it has supplied a file, the
// terminal of standard error.
func (e *Env) keyboard() io.Reader {
	_, interactive := ui.Terminal(e.In)
	if tty, ok := ui.Terminal(e.Err); ok && e.inputConsumed && !interactive {
		return tty
	}
	return e.In
}

// prompt writes text to standard error or, if that is redirected, to the terminal that answers.
func (e *Env) prompt(text string) {
	_, isFile := e.Err.(*os.File)
	_, visible := ui.Terminal(e.Err)
	if tty, ok := ui.Terminal(e.In); ok && isFile && !visible {
		if _, err := tty.WriteString(text); err == nil {
			return
		}
	}
	e.Notef("%s", text)
}

// Ask prints a question and returns [ErrDeclined] unless the user answers yes. If ctx ends first, it
// returns the context's error.
func (e *Env) Ask(ctx context.Context, question string) error {
	answer, err := e.ReadLine(ctx, question+" [y/N] ")
	if err != nil {
		return err
	}
	if !strings.EqualFold(answer, "y") && !strings.EqualFold(answer, "yes") {
		return ErrDeclined
	}
	return nil
}

// ReadLine prints a prompt and returns the answer without surrounding space. It returns [ErrDeclined] at
// the end of the input, and the context's error if ctx ends first.
func (e *Env) ReadLine(ctx context.Context, prompt string) (string, error) {
	e.prompt(prompt)
	keyboard := bufio.NewReader(e.keyboard())
	answer := make(chan string, 1)
	// The read cannot be interrupted, but the process exits soon after ctx ends.
	go func() {
		line, _ := keyboard.ReadString('\n') // only the end of the input yields an empty string
		answer <- line
	}()
	select {
	case <-ctx.Done():
		e.prompt("\n")
		return "", ctx.Err()
	case line := <-answer:
		if line == "" {
			return "", ErrDeclined
		}
		return strings.TrimSpace(line), nil
	}
}

// ReadPassword reads standard input, or prompts in raw mode so that type-ahead is not echoed.
func (e *Env) ReadPassword(fromStdin bool, prompt string) (string, error) {
	if fromStdin {
		const maxInputBytes = 64 << 10
		_, data, err := e.ReadFile("-", maxInputBytes)
		return strings.TrimRight(string(data), "\r\n"), err
	}
	tty, ok := ui.Terminal(e.In)
	if !ok {
		return "", errors.New("cannot prompt for a password without a terminal; use --password-stdin")
	}
	old, err := term.MakeRaw(int(tty.Fd()))
	if err != nil {
		return "", fmt.Errorf("read the password: %w", err)
	}
	defer func() { _ = term.Restore(int(tty.Fd()), old) }()
	console := struct {
		io.Reader
		io.Writer
	}{tty, e.Err}
	password, err := term.NewTerminal(console, "").ReadPassword(prompt)
	if errors.Is(err, io.EOF) { // Ctrl-C, Ctrl-D
		e.Notef("\r\n")
		return "", ErrInterrupted
	}
	if err != nil {
		return "", fmt.Errorf("read the password: %w", err)
	}
	return password, nil
}

// Confirm lists consequences and returns [ErrDeclined] unless the user accepts them. It asks only if
// [Env.Asks] is true and one of them is destructive and new, so a retried write does not ask again.
func (e *Env) Confirm(ctx context.Context, consequences []meta.Consequence) error {
	if !e.Asks() || !slices.ContainsFunc(consequences, e.needsConsent) {
		return nil
	}
	e.prompt("This will:\n")
	for _, c := range consequences {
		e.prompt("  " + c.String() + "\n")
	}
	if err := e.Ask(ctx, "Continue?"); err != nil {
		return err
	}
	for _, c := range consequences {
		e.accepted[c] = true
	}
	return nil
}

// ConfirmDryRun is like [Env.Confirm] for the consequences that dryRun returns. It calls dryRun only if
// [Env.Asks] is true, and again after each question, because they may have changed while it waited.
func (e *Env) ConfirmDryRun(ctx context.Context, dryRun func() (*meta.DryRun, error)) error {
	for e.Asks() {
		result, err := dryRun()
		if err != nil || result == nil || !slices.ContainsFunc(result.Consequences, e.needsConsent) {
			return err
		}
		if err := e.Confirm(ctx, result.Consequences); err != nil {
			return err
		}
	}
	return nil
}

func (e *Env) needsConsent(c meta.Consequence) bool { return c.Effect.Destructive() && !e.accepted[c] }
