package atlas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/crypto/ssh"
	"golang.org/x/term"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

const (
	// sshFailure is the exit status for errors other than the command's, as in OpenSSH.
	sshFailure    = 255
	sshRetryDelay = time.Second
	// sshQuietWait is how long a login may take before the user is told about the wait.
	sshQuietWait = 5 * time.Second
)

type sshFlags struct {
	tty            int
	noTTY, noStdin bool
	timeout        time.Duration
}

// wantsTerminal reports whether to request a terminal in the guest.
func (f *sshFlags) wantsTerminal(command string, inputIsTerminal bool) bool {
	switch {
	case f.noTTY:
		return false
	case f.tty > 1:
		return true
	}
	return inputIsTerminal && (command == "" || f.tty == 1)
}

func (a *app) sshCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ssh VM [--] [COMMAND...]",
		Short: "Open a root shell in a VM, or run a command",
		Long: `Log in to a VM as root, and wait for its guest to boot if necessary. The connection goes through the
server, so it needs neither an SSH key nor a route to the VM.

The words of COMMAND are joined with spaces and run by root's shell. The exit status is that of the
command, or 255 if the connection fails. Without a command, a terminal is used if the input is one.`,
		Example:           "  freehold ssh web\n  freehold ssh web df -h\n  tar c site | freehold ssh web -- tar x -C /srv\n  freehold ssh -t web top",
		ValidArgsFunction: a.CompleteNames("VirtualMachine", nil),
	}
	var f sshFlags
	flags := cmd.Flags()
	flags.SetInterspersed(false)
	flags.CountVarP(&f.tty, "tty", "t", "use a terminal for a command; with -tt, even if the input is not one")
	flags.BoolVarP(&f.noTTY, "no-tty", "T", false, "never use a terminal")
	flags.BoolVarP(&f.noStdin, "no-stdin", "n", false, "do not read standard input")
	flags.DurationVar(&f.timeout, "timeout", 5*time.Minute, "how long to wait for the guest to accept the login")
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error { return sshExit(cmdutil.FlagError(cmd, err)) })
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return sshExit(cmdutil.ExactArgs("VM")(cmd, args))
		}
		// Flags may also stand between the VM and the command.
		if err := flags.Parse(args[1:]); err != nil {
			return sshExit(cmdutil.FlagError(cmd, err))
		}
		if flags.Changed("help") {
			return cmd.Help()
		}
		name := cmdutil.TrimKind("virtual-machine", cmdutil.TrimKind("vm", args[:1], 1), 1)[0]
		return sshExit(a.ssh(cmd.Context(), name, strings.Join(flags.Args(), " "), &f))
	}
	return cmd
}

// sshExit attaches the exit status to err.
func sshExit(err error) error {
	if err == nil {
		return nil
	}
	if exit, ok := errors.AsType[*ssh.ExitError](err); ok {
		return cmdutil.ExitError{Status: min(exit.ExitStatus(), sshFailure), Err: cmdutil.ErrReported}
	}
	return cmdutil.ExitError{Status: sshFailure, Err: err}
}

func (a *app) ssh(ctx context.Context, name, command string, f *sshFlags) error {
	switch {
	case f.timeout <= 0:
		return cmdutil.Usagef("--timeout must be positive")
	case strings.Contains(name, "@"):
		return cmdutil.Usagef("name only the VM: the login is always root's; for another account, run 'freehold ssh -t VM su - USER'")
	}
	c, err := a.Client()
	if err != nil {
		return err
	}
	guest, err := a.awaitLogin(ctx, c, name, f.timeout)
	if err != nil {
		return err
	}
	defer guest.Close()
	defer context.AfterFunc(ctx, func() { _ = guest.Close() })()
	err = a.runSession(ctx, guest, command, f)
	if _, lost := errors.AsType[*ssh.ExitMissingError](err); lost {
		err = fmt.Errorf("the connection to VM %s closed before the command ended: the VM stopped or moved, or access to it was lost", name)
	}
	return cmp.Or(ctx.Err(), err)
}

// awaitLogin logs in to a VM, and retries for as long as the VM is on its way to running.
func (a *app) awaitLogin(ctx context.Context, c *client.Client, name string, timeout time.Duration) (*ssh.Client, error) {
	var notice sync.WaitGroup
	defer notice.Wait()
	ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
	defer cancel()
	causes := make(chan string)
	notice.Go(func() { a.explainWait(ctx, name, timeout, causes) })
	last := errors.New("the guest has not accepted the login")
	for first := true; ; first = false {
		guest, err := login(ctx, c, name)
		serverDown := first && client.IsConnect(err)
		mayPass := errors.Is(err, errNotRunning) || client.IsConflict(err) || client.IsTransient(err)
		switch {
		case err == nil:
			return guest, nil
		case ctx.Err() != nil: // the previous error says more
		case serverDown || !mayPass:
			return nil, err
		default:
			last = err
			select {
			case causes <- err.Error():
			default: // the wait is still quiet
			}
		}
		if err := cmdutil.Sleep(ctx, sshRetryDelay); err != nil {
			return nil, fmt.Errorf("log in to VM %s: %w: %w", name, err, last)
		}
	}
}

// explainWait announces a slow login, and then prints each new cause until ctx is done.
func (a *app) explainWait(ctx context.Context, name string, timeout time.Duration, causes <-chan string) {
	if cmdutil.Sleep(ctx, sshQuietWait) != nil {
		return
	}
	a.Notef("Waiting up to %s for %s to boot and accept the login. To watch it: freehold logs vm %[2]s -f\n", timeout, name)
	shown := ""
	for {
		select {
		case <-ctx.Done():
			return
		case cause := <-causes:
			if cause != shown {
				a.Notef("Still waiting: %s\n", cause)
			}
			shown = cause
		}
	}
}

var errNotRunning = errors.New("the VM is not running")

func login(ctx context.Context, c *client.Client, name string) (*ssh.Client, error) {
	vm, err := client.VirtualMachines(c).Get(ctx, name)
	if err != nil {
		return nil, err
	}
	if err := checkLogin(vm); err != nil {
		return nil, err
	}
	return c.SSH(ctx, name)
}

// checkLogin returns why a login to vm cannot succeed. That is errNotRunning if waiting may help.
func checkLogin(vm *atlasv1.VirtualMachine) error {
	name, s := vm.Metadata.Name, vm.Status
	switch stalled := meta.FindCondition(s.Conditions, meta.ConditionStalled); {
	case vm.Metadata.Labels[cloudv1.LabelTenant] != "" && vm.Metadata.Labels[atlasv1.LabelOwner] != "":
		return fmt.Errorf("VM %s runs Talos, which has no SSH server; use talosctl, or 'freehold logs vm %[1]s'", name)
	case vm.Spec.Network.Name == atlasv1.NoRoutedNetwork:
		return fmt.Errorf("VM %s has no routed interface; use your own SSH client with its address on the LAN, or 'freehold console %[1]s'", name)
	case vm.Spec.Power == atlasv1.PowerPaused:
		return fmt.Errorf("VM %s is paused; run 'freehold start vm %[1]s'", name)
	case vm.Spec.Power == atlasv1.PowerStopped || poweredItselfOff(vm):
		return fmt.Errorf("VM %s is stopped; run 'freehold start vm %[1]s'", name)
	case s.State == atlasv1.StateRunning:
		return nil
	case stalled != nil && stalled.Status == meta.ConditionTrue:
		return fmt.Errorf("VM %s cannot run: %s", name, stalled.Message)
	}
	return fmt.Errorf("%w: its state is %s", errNotRunning, cmp.Or(s.State, atlasv1.StatePending))
}

// runSession runs command, or a shell if that is empty, until it exits.
func (a *app) runSession(ctx context.Context, guest *ssh.Client, command string, f *sshFlags) error {
	session, err := guest.NewSession()
	if err != nil {
		return fmt.Errorf("open SSH session: %w", err)
	}
	// A local I/O error ends the session, which would otherwise hang or report success.
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	defer context.AfterFunc(ctx, func() { _ = guest.Close() })()
	session.Stdout = checkedWriter{a.Out, fail}
	session.Stderr = checkedWriter{a.Err, fail}
	stdin, err := session.StdinPipe()
	if err != nil {
		return fmt.Errorf("open the command's input: %w", err)
	}
	in := a.In
	if f.noStdin {
		in = strings.NewReader("")
	}
	if _, ok := ui.Terminal(in); f.wantsTerminal(command, ok) {
		restore, err := a.requestTerminal(ctx, session, in)
		if err != nil {
			return err
		}
		defer restore()
	}
	if command == "" {
		err = session.Shell()
	} else {
		err = session.Start(command)
	}
	if err != nil {
		return fmt.Errorf("start the command: %w", err)
	}
	go func() { // a read cannot be interrupted, so this may last until the process exits
		if _, err := io.Copy(stdin, checkedReader{in, fail}); err == nil {
			_ = stdin.Close()
		}
	}()
	err = session.Wait()
	return cmp.Or(context.Cause(ctx), err)
}

// requestTerminal gives session a terminal. If in is one too, it is in raw mode until restore is called.
func (a *app) requestTerminal(ctx context.Context, session *ssh.Session, in io.Reader) (restore func(), err error) {
	cols, rows := 80, 24
	local, isTerminal := ui.Terminal(in)
	if isTerminal {
		if width, height, err := term.GetSize(int(local.Fd())); err == nil && width > 0 {
			cols, rows = width, height
		}
	}
	if err := session.RequestPty(cmp.Or(a.Getenv("TERM"), "xterm"), rows, cols, nil); err != nil {
		return nil, fmt.Errorf("request a terminal: %w", err)
	}
	if !isTerminal {
		return func() {}, nil
	}
	fd := int(local.Fd())
	state, err := term.MakeRaw(fd)
	if err != nil {
		return nil, fmt.Errorf("set terminal to raw mode: %w", err)
	}
	go metal.WatchTerminalSize(ctx, fd, func(cols, rows int) { _ = session.WindowChange(rows, cols) })
	return func() { _ = term.Restore(fd, state) }, nil
}

// checkedWriter passes its errors to fail.
type checkedWriter struct {
	w    io.Writer
	fail func(error)
}

func (c checkedWriter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	if err != nil {
		c.fail(fmt.Errorf("write the command's output: %w", err))
	}
	return n, err
}

// checkedReader passes its errors, other than EOF, to fail.
type checkedReader struct {
	r    io.Reader
	fail func(error)
}

func (c checkedReader) Read(p []byte) (int, error) {
	n, err := c.r.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		c.fail(fmt.Errorf("read the command's input (use -n if it has none): %w", err))
	}
	return n, err
}
