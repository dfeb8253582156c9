// Package support implements "freehold support-bundle", which writes an archive for a bug report.
//
// Nothing reaches the archive except through the filter. It keeps the fields that fields.go lists and, of
// messages and logs, the words that text.go accepts.
package support

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/cli/cmdutil"
)

type options struct {
	timeout   time.Duration
	logFiles  []string
	workloads bool
}

// Command returns the support-bundle command.
func Command(env *cmdutil.Env) *cobra.Command {
	var o options
	cmd := &cobra.Command{
		Use:   "support-bundle [FILE]",
		Short: "Collect versions, statuses and logs for a bug report",
		Long: `Write an archive with the versions of all programs, the server's health, the status of every object,
recent events, and the logs of the server, the hosts and whatever is failing. Run it as an administrator.

The archive has names and addresses, but no configs, patches, user data, variables, annotations or
credentials. Words in messages that could be secrets are replaced with [omitted]. That cannot be
perfect, so look through the archive before you publish it.

What is unreachable is listed in missing.txt. If the server is down, run the command on its machine,
where it reads the journal, or pass its log with --log-file.`,
		Example: `  freehold support-bundle
  freehold support-bundle report.tar.gz --log-file previous.log`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.timeout <= 0 {
				return cmdutil.Usagef("--timeout must be positive")
			}
			return run(cmd.Context(), env, o, args)
		},
	}
	f := cmd.Flags()
	f.DurationVar(&o.timeout, "timeout", 2*time.Minute, "time after which to write the archive with what has been collected")
	f.StringArrayVar(&o.logFiles, "log-file", nil, "also include this log of a server, metald or agent; can be repeated")
	f.BoolVar(&o.workloads, "workload-logs", false, "also include the output of failing streams and VMs, which can contain your data")
	return cmd
}

func run(ctx context.Context, env *cmdutil.Env, o options, args []string) (err error) {
	now := env.Now().UTC()
	dir := "freehold-support-" + now.Format("20060102-150405")
	path := dir + ".tar.gz"
	if len(args) > 0 {
		path = args[0]
	}
	b := &bundle{filter: newFilter(), warn: func(text string) { env.Notef("Missing: %s\n", text) }}
	for i, file := range o.logFiles {
		if err := b.addLogFile(i+1, file); err != nil {
			return err
		}
	}
	out, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("create the archive: %w", err)
	}
	defer func() {
		if err != nil {
			_ = out.Close()
			_ = os.Remove(path)
		}
	}()

	collect(ctx, env, b, o)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	env.Notef("Filtering and writing the archive\n")
	if err := errors.Join(b.write(out, dir, now), out.Close()); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	env.Printf("Wrote %s. Look through it before you publish it.\n", path)
	if len(b.problems) > 0 {
		env.Printf("It is incomplete; its missing.txt says why.\n")
	}
	return nil
}

// collect fills b with what it can get within the timeout.
func collect(ctx context.Context, env *cmdutil.Env, b *bundle, o options) {
	ctx, cancel := cmdutil.WithTimeout(ctx, o.timeout)
	defer cancel()
	c := newCollector(b, env.Version)
	// This file is added first, so that it always fits, but it is complete only at the end.
	var kept any
	b.add("versions.json", func() ([]byte, error) { return json.MarshalIndent(kept, "", "  ") })
	defer func() { kept = b.filter.document(c.versions) }()

	env.Notef("Collecting the health and the log of the server\n")
	hasLog := b.collectJournal(ctx, env.Getenv("PATH")) || len(o.logFiles) > 0
	var err error
	if c.client, err = env.Client(); err != nil {
		b.miss("everything from the server", err)
	}
	if err != nil || !c.collectHealth(ctx) {
		if !hasLog {
			b.miss("the log of the server", errNoJournal)
		}
		return
	}
	c.collectServerLogs(ctx)

	env.Notef("Collecting objects and events\n")
	objectsCtx, cancelObjects := cmdutil.WithTimeout(ctx, o.timeout/2) // leave time for the logs
	defer cancelObjects()
	c.collectObjects(objectsCtx)

	env.Notef("Collecting the logs of hosts and of what is failing\n")
	c.collectObjectLogs(ctx, o.workloads)
}

var errNoJournal = errors.New("this machine has no journal of the server; pass its log with --log-file")
