package check

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"golang.org/x/crypto/ssh"

	"freehold.dev/freehold/client"
)

//go:embed probe.py
var probeScript string

// echoPort is where each guest echoes TCP and UDP.
const echoPort = "7007"

// guest is the temporary VM of a host.
type guest struct {
	host, vm string
	// meshAddress is set once the VM runs.
	meshAddress string
	// usable is set while the guest is known to accept logins.
	usable bool
}

// Observation is the output of a command of probe.py. Each command sets only some fields.
type Observation struct {
	// Error is a fault that the guest has observed.
	Error      string `json:"error"`
	Hypervisor string `json:"hypervisor"`
	// MTU is the size of the largest IP packet that the guest may send, and Largest that of the largest
	// one that has returned.
	MTU     int    `json:"mtu"`
	Largest int    `json:"largest"`
	Address string `json:"address"`
	// Status is that of an HTTP response.
	Status int `json:"status"`
	// Boot is the kernel's boot ID. Disk and Memory are the digests of the test data, or empty if that is missing.
	Boot           string `json:"boot"`
	Disk           string `json:"disk"`
	Memory         string `json:"memory"`
	InterruptionMS int64  `json:"interruptionMS"`
}

// Probe runs a command of probe.py in a VM.
type Probe func(ctx context.Context, vm string, command ...string) (Observation, error)

// probeOverSSH returns a Probe that logs in as "freehold ssh" does.
func probeOverSSH(c *client.Client) Probe {
	return func(ctx context.Context, vm string, command ...string) (o Observation, _ error) {
		conn, err := c.SSH(ctx, vm)
		if client.IsConflict(err) { // the VM is not running yet
			return o, pendingError{err}
		}
		if err != nil {
			return o, fmt.Errorf("log in: %w", err)
		}
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
		session, err := conn.NewSession()
		if err != nil {
			return o, pendingError{fmt.Errorf("open SSH session: %w", err)}
		}
		var stderr bytes.Buffer
		session.Stdin = strings.NewReader(probeScript)
		session.Stderr = &stderr
		line := "python3 -I -"
		for _, word := range command {
			line += " '" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
		out, err := session.Output(line)
		if _, exited := errors.AsType[*ssh.ExitError](err); exited {
			lines := strings.Split(strings.TrimSpace(stderr.String()), "\n")
			return o, fmt.Errorf("run python3 in the guest: %w: %q", err, lines[len(lines)-1])
		}
		if err != nil {
			return o, pendingError{fmt.Errorf("run python3 in the guest: %w", err)}
		}
		if err := json.Unmarshal(out, &o); err != nil {
			return o, fmt.Errorf("decode the guest's output %.100q: %w", out, err)
		}
		return o, nil
	}
}

// ask runs a command of probe.py in g, and waits for the guest to boot if necessary. what describes
// the wait. A fault that the guest has observed is an error.
func (s *step) ask(ctx context.Context, g *guest, what string, command ...string) (o Observation, _ error) {
	err := s.await(ctx, what, func(ctx context.Context) (err error) {
		o, err = s.Probe(ctx, g.vm, command...)
		if err == nil && o.Error != "" {
			return errors.New(o.Error)
		}
		return err
	})
	return o, err
}
