package support

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

const (
	maxHostLogs   = 50
	maxObjectLogs = 20 // of each kind
	maxLogBytes   = 512 << 10
	objectLines   = 500
	journalLines  = 2000
	parallelHosts = 8
)

// collectServerLogs adds the logs of the server and, if it is another replica, of the leader.
func (c *collector) collectServerLogs(ctx context.Context) {
	var own *meta.ProcessLog
	c.try(ctx, "the log of the server", func(ctx context.Context) (err error) {
		if own, err = c.client.ServerLog(ctx); err != nil {
			return err
		}
		c.addServerLog(own)
		return nil
	})
	if own == nil || own.Replica == "" {
		return
	}
	c.try(ctx, "the log of the leader", func(ctx context.Context) error {
		leader, err := c.client.LeaderLog(ctx)
		if err == nil && leader.Replica != own.Replica {
			c.addServerLog(leader)
		}
		return err
	})
}

func (c *collector) addServerLog(log *meta.ProcessLog) {
	name := "logs/server.log"
	if log.Replica != "" {
		name = fileName("logs/replicas", ".log", log.Replica)
		c.filter.names[log.Replica] = true
	}
	c.addProcessLog(name, log.Lines)
}

// logSource reads the log of an object that needs attention.
type logSource struct {
	kind, dir string
	read      func(context.Context, meta.Summary) (string, error)
}

// collectObjectLogs adds the logs of the hosts and of the objects that need attention. With workloads, it
// includes the output of streams and guests.
func (c *collector) collectObjectLogs(ctx context.Context, workloads bool) {
	sources := []logSource{
		{"Tenant", "logs/applies", c.failedApplyLog},
		{"Machine", "logs/machines", c.machineLog},
		{"Stream", "logs/streams", func(ctx context.Context, s meta.Summary) (string, error) { return c.streamLog(ctx, s, workloads) }},
	}
	if workloads {
		sources = append(sources, logSource{"VirtualMachine", "logs/vms", c.serialLog})
	}
	// Each object has its own goroutine, so that one that is dead does not delay the others.
	var wg sync.WaitGroup
	for _, source := range sources {
		objects := slices.DeleteFunc(slices.Clone(c.attention), func(s meta.Summary) bool { return s.Kind != source.kind })
		for _, s := range limit(c.bundle, source.dir, objects, maxObjectLogs) {
			wg.Go(func() { c.collectLog(ctx, source, s) })
		}
	}
	wg.Go(func() { c.collectHostLogs(ctx) })
	wg.Wait()
}

func (c *collector) collectLog(ctx context.Context, source logSource, s meta.Summary) {
	name := strings.TrimPrefix(s.Parent+"/"+s.Name, "/")
	c.try(ctx, "the log of "+s.Kind+" "+name, func(ctx context.Context) error {
		text, err := source.read(ctx, s)
		if text != "" {
			c.addText(fileName(source.dir, ".log", name), lastLines(text))
		}
		return err
	})
}

func (c *collector) collectHostLogs(ctx context.Context) {
	var group errgroup.Group
	group.SetLimit(parallelHosts)
	for _, host := range limit(c.bundle, "logs/hosts", c.namesOf("Host"), maxHostLogs) {
		group.Go(func() error {
			c.try(ctx, "the log of host "+host, func(ctx context.Context) error {
				log, err := c.client.HostLog(ctx, host)
				if err == nil {
					c.addProcessLog(fileName("logs/hosts", ".log", host), log.Lines)
				}
				return err
			})
			return nil
		})
	}
	_ = group.Wait() // failures are recorded in the bundle
}

// failedApplyLog returns the log of a tenant's latest apply that has ended with an error, if that was recent.
func (c *collector) failedApplyLog(ctx context.Context, tenant meta.Summary) (string, error) {
	const recent = 5
	applies, err := c.client.Applies(ctx, tenant.Name, recent)
	if err != nil {
		return "", fmt.Errorf("list applies: %w", err)
	}
	i := slices.IndexFunc(applies, func(a cloudv1.Apply) bool { return a.Ended() && a.Error != "" })
	if i < 0 {
		return "", nil
	}
	var log tailBuffer
	err = c.client.ApplyLog(ctx, tenant.Name, applies[i].ID, &log)
	return log.String(), err
}

func (c *collector) machineLog(ctx context.Context, machine meta.Summary) (string, error) {
	if machine.Parent == "" {
		return "", nil // Talos serves no logs in maintenance mode
	}
	body, err := c.client.MachineLog(ctx, machine.Parent, machine.Name, client.MachineLogOptions{Tail: objectLines})
	if err != nil {
		return "", err
	}
	defer func() { _ = body.Close() }()
	var log tailBuffer
	_, err = io.Copy(&log, body)
	return log.String(), err
}

// streamLog returns what the agent has logged about a stream and, with output, what the stream has logged itself.
func (c *collector) streamLog(ctx context.Context, stream meta.Summary, output bool) (string, error) {
	log, err := c.client.Hub().Logs(ctx, stream.Parent, stream.Name, client.LogOptions{Limit: objectLines})
	if err != nil {
		return "", err
	}
	var b strings.Builder
	for _, line := range log.Items {
		if output || line.Source == "agent" {
			fmt.Fprintln(&b, line.Time.UTC().Format(time.DateTime), line.Source, line.Text)
		}
	}
	return b.String(), nil
}

func (c *collector) serialLog(ctx context.Context, vm meta.Summary) (string, error) {
	if vm.Host == "" {
		return "", nil
	}
	log, err := c.client.VMLog(ctx, vm.Name, "", objectLines)
	if err != nil {
		return "", err
	}
	return string(log.Data), nil
}

// collectJournal adds this machine's journal of Freehold's services, which also covers processes that
// have crashed. path is a list of directories that may have journalctl. It reports whether it found the server's.
func (b *bundle) collectJournal(ctx context.Context, path string) (hasServer bool) {
	journalctl := ""
	for _, dir := range filepath.SplitList(path) {
		if found, err := exec.LookPath(filepath.Join(dir, "journalctl")); err == nil && filepath.IsAbs(found) {
			journalctl = found
			break
		}
	}
	if journalctl == "" {
		return false
	}
	for _, unit := range []string{"freehold", "metald", "freehold-agent"} {
		var log tailBuffer
		b.try(ctx, "the journal of "+unit, func(ctx context.Context) error {
			cmd := exec.CommandContext(ctx, journalctl, "--unit", unit, "--lines", strconv.Itoa(journalLines), "--output", "cat", "--quiet", "--no-pager")
			cmd.Stdout = &log
			cmd.WaitDelay = time.Second
			if err := cmd.Run(); err != nil {
				return fmt.Errorf("run journalctl, which may need root: %w", err)
			}
			return nil
		})
		if log.String() != "" {
			b.addProcessLog(fileName("logs/journal", ".log", unit), splitLines(log.String()))
			hasServer = hasServer || unit == "freehold"
		}
	}
	return hasServer
}

// addLogFile adds the end of a file that holds the log of a Freehold program. number makes its name unique.
func (b *bundle) addLogFile(number int, path string) error {
	f, err := os.Open(path)
	if err != nil {
		return fmt.Errorf("--log-file: %w", err)
	}
	defer func() { _ = f.Close() }()
	// Seeking only saves time. It fails for a pipe and for a short file.
	_, _ = f.Seek(-2*maxLogBytes, io.SeekEnd)
	var log tailBuffer
	if _, err := io.Copy(&log, f); err != nil {
		return fmt.Errorf("--log-file: %w", err)
	}
	b.addProcessLog(fileName("logs/files", "", strconv.Itoa(number), filepath.Base(path)), splitLines(log.String()))
	return nil
}

// tailBuffer is a writer that keeps the last lines that fit in maxLogBytes.
type tailBuffer struct{ data []byte }

func (t *tailBuffer) Write(p []byte) (int, error) {
	t.data = append(t.data, p...)
	if len(t.data) > 4*maxLogBytes {
		t.data = bytes.Clone(t.data[len(t.data)-2*maxLogBytes:])
	}
	return len(p), nil
}

func (t *tailBuffer) String() string { return lastLines(string(t.data)) }

// lastLines returns the lines at the end of text that fit in maxLogBytes. It never returns the rest of a
// line, because that could be a credential without its label.
func lastLines(text string) string {
	if len(text) <= maxLogBytes {
		return text
	}
	_, whole, _ := strings.Cut(text[len(text)-maxLogBytes:], "\n")
	return whole
}

func splitLines(text string) []string { return strings.Split(strings.TrimSuffix(text, "\n"), "\n") }
