// Package setup implements "freehold init", which turns a machine with the packages into a server and
// its first VM host.
//
// It first inspects the machine and asks its questions, and changes nothing until all are answered.
// Each step checks what exists, so a run can be repeated after any interruption.
package setup

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/cli/cmdutil"
)

// options holds the flags.
type options struct {
	address        netip.Addr
	port           uint16
	addressRange   string
	name           string
	user           string
	imageMirror    string
	allowEmulation bool
	noHost         bool
	passwordStdin  bool
	timeout        time.Duration
}

type installer struct {
	*cmdutil.Env
	options
	// runDir holds files that a reboot removes.
	runDir string
}

// Command returns the command "init".
func Command(version string) *cobra.Command {
	in := &installer{Env: cmdutil.NewEnv(cmdutil.Options{Version: version}), runDir: "/run"}
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Set up this machine as a server and its first VM host",
		Long: `Check this machine, start the server, join the machine as a VM host, create an address pool, and log
you in. Install the packages first, and run this with sudo.

It asks only what it cannot detect, which is usually the addresses that VMs may have on your LAN.
Without a terminal, it fails and names the required flag.

It is safe to repeat: it keeps what exists, and running VMs are not disturbed.`,
		Example: `  sudo freehold init
  sudo freehold init --address-range 192.168.1.200-192.168.1.249`,
		Args: cmdutil.MaxArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error { return in.run(cmd.Context()) },
	}
	f := cmd.Flags()
	f.Func("address", "`IP` address at which you and other hosts reach this machine (default: that of the default route)", func(s string) error {
		return in.address.UnmarshalText([]byte(s))
	})
	f.Uint16Var(&in.port, "port", 0, "`port` of a new server (default: the one in "+serverSettingsFile+")")
	f.StringVar(&in.addressRange, "address-range", "", "unused addresses on the LAN for VMs, as FIRST-LAST or a prefix, or none")
	f.StringVar(&in.name, "name", "", "name of this host (default: its short host name)")
	f.StringVar(&in.user, "user", "", "user of this machine whose CLI is logged in (default: the one who ran sudo)")
	f.StringVar(&in.imageMirror, "image-mirror", "", "`URL` from which the server downloads images, instead of their publishers")
	f.BoolVar(&in.allowEmulation, "allow-emulation", false, "emulate VMs, which is slow, if KVM is unavailable")
	f.BoolVar(&in.noHost, "no-host", false, "set up only the server, and run no VMs on this machine")
	f.BoolVar(&in.passwordStdin, "password-stdin", false, `read the password of "admin" from standard input (default: generate one for a new server)`)
	f.DurationVar(&in.timeout, "timeout", 3*time.Minute, "maximum time to wait for each step")
	for _, hostFlag := range []string{"address-range", "name", "allow-emulation"} {
		cmd.MarkFlagsMutuallyExclusive("no-host", hostFlag)
	}
	return cmd
}

func (in *installer) run(ctx context.Context) error {
	if in.timeout <= 0 {
		return cmdutil.Usagef("--timeout must be positive")
	}
	if os.Geteuid() != 0 {
		return errors.New("this command needs root: run 'sudo freehold init'")
	}
	dir, err := os.Open(settingsDir)
	if err != nil {
		return fmt.Errorf("%w; install the packages first, or try Freehold without installing it: freehold dev", err)
	}
	defer func() { _ = dir.Close() }()
	if err := syscall.Flock(int(dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return fmt.Errorf("another 'freehold init' is running: lock %s: %w", settingsDir, err)
	}

	in.Printf("Checking this machine\n")
	p, err := in.plan(ctx)
	if err != nil {
		return fmt.Errorf("%w\nNothing was changed", err)
	}
	if err := in.apply(ctx, p); err != nil {
		return fmt.Errorf("%w\nTo continue, run 'sudo freehold init' again", err)
	}
	return nil
}

// report prints the outcome of a check or step. status is "ok", "warn" or "fail".
func (in *installer) report(status, subject, format string, args ...any) {
	in.Printf("  %-5s %-16s %s\n", status, subject, fmt.Sprintf(format, args...))
}

// question is something that cannot be detected.
type question struct {
	// reason explains why the question is asked.
	reason string
	prompt string
	// suggestion is the answer if the user only presses Enter.
	suggestion string
	// flag supplies the value on the command line.
	flag string
	// accept validates and records an answer.
	accept func(answer string) error
}

// ask repeats a question until an answer is accepted. Without a terminal, it returns an error that
// names the flag.
func (in *installer) ask(ctx context.Context, q question) error {
	if !in.Asks() {
		return fmt.Errorf("--%s is required without a terminal, for example --%[1]s %s\n%s", q.flag, q.suggestion, q.reason)
	}
	prompt := fmt.Sprintf("%s [%s]: ", q.prompt, q.suggestion)
	preface := "\n" + q.reason
	for {
		answer, err := in.ReadLine(ctx, preface+"\n"+prompt)
		if err != nil {
			return err
		}
		if answer == "" {
			answer = q.suggestion
		}
		if err = q.accept(answer); err == nil {
			return nil
		}
		preface = err.Error()
	}
}
