package proctest

import (
	"encoding/json"
	"os/exec"
	"strconv"
	"testing"
)

// AdminPassword is the password of the user "admin" on a server from [ServerCommand].
const AdminPassword = "correct horse battery staple"

// ServerCommand returns a "freehold server" command. The server listens on an unused loopback port,
// unless args has another --listen. Its URL is the field "api" of its ready line.
func ServerCommand(t testing.TB, dataDir string, args ...string) *exec.Cmd {
	t.Helper()
	cmd := Command(t, "freehold", "server", "--data", dataDir, "--listen", "127.0.0.1:0")
	cmd.Args = append(cmd.Args, args...)
	cmd.Env = append(cmd.Env, "FREEHOLD_ADMIN_PASSWORD="+AdminPassword)
	return cmd
}

// Simulator is a talosim process.
type Simulator struct {
	*Process
	// ControlURL is the base URL of the API that lists the machines and injects faults.
	ControlURL string
	// Addresses holds the IP address of each machine.
	Addresses []string
}

// StartSimulator starts machines that boot and install in milliseconds, and waits until they listen.
func StartSimulator(t testing.TB, machines int, args ...string) *Simulator {
	t.Helper()
	cmd := Command(t, "talosim", "--machines", strconv.Itoa(machines), "--timing", "fast", "--control", "127.0.0.1:0")
	cmd.Args = append(cmd.Args, args...)
	p := Start(t, cmd)
	var ready struct {
		Control  string
		Machines []struct{ Address string }
	}
	if err := json.Unmarshal([]byte(p.ReadyLine()), &ready); err != nil {
		t.Fatalf("decode the ready line of talosim: %v", err)
	}
	s := &Simulator{Process: p, ControlURL: ready.Control}
	for _, m := range ready.Machines {
		s.Addresses = append(s.Addresses, m.Address)
	}
	return s
}
