//go:build integration && soak

//soak:part tenant-scenarios

package talos_test

import (
	"encoding/json"
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestUnreachableMachineDoesNotBlockOthers(t *testing.T) {
	for _, fault := range []talosim.FaultKind{talosim.NetworkRefuse, talosim.NetworkHang} {
		t.Run(string(fault), func(t *testing.T) {
			w := reattached(t)
			machines := simulate(t, 3)
			if err := machines[2].Inject(talosim.Fault{Kind: fault}); err != nil {
				t.Fatal(err)
			}
			c := cluster{Slots: []slot{controlPlane(machines[0]), worker(0, machines[1]), worker(1, machines[2])}}
			// A loaded host may need a longer timeout for the reachable machines.
			for timeout := 2 * time.Second; applies(machines[0])[0] == 0 || applies(machines[1])[0] == 0; timeout *= 2 {
				if timeout > time.Minute {
					t.Fatal("an unreachable machine blocked the others")
				}
				c.Create = timeout.String()
				out, code := w.tryApply(c.config(t))
				for _, want := range []string{machines[2].Address().String() + " cannot be reached", ":50000", "Check that", "timeouts"} {
					if code == 0 || !strings.Contains(out, want) {
						t.Errorf("exit code %d, want %q: %s", code, want, out)
					}
				}
			}
			wait.Until(t, "the other machines are configured", func() ([]any, bool) {
				return []any{machines[0].State(), machines[1].State()}, machines[0].State().Installed && machines[1].State().Installed
			})

			// Once it recovers, another apply configures only that machine.
			before := applies(machines[:2]...)
			if err := machines[2].Clear(fault); err != nil {
				t.Fatal(err)
			}
			c.Create = ""
			w.apply(c.config(t))
			wantRunning(t, machines...)
			if diff := cmp.Diff(before, applies(machines[:2]...)); diff != "" {
				t.Errorf("applies: %s", diff)
			}
			w.wantNoChanges()
		})
	}
}

func TestResumeAfterKill(t *testing.T) {
	for moment, reached := range map[string]func(*talosim.Machine) bool{
		"before the machine is configured": func(m *talosim.Machine) bool { return m.State().Stage == "maintenance" },
		"when it is configured":            func(m *talosim.Machine) bool { return m.State().Applies > 0 },
		"when it is installed":             func(m *talosim.Machine) bool { return m.State().Installed },
		"when it is bootstrapped":          func(m *talosim.Machine) bool { return m.State().EtcdMember != "" },
	} {
		t.Run(moment, func(t *testing.T) {
			w := mirrored(t)
			machines := simulate(t, 2)
			c := cluster{Slots: []slot{controlPlane(machines[0]), worker(0, machines[1])}}
			w.write(c.config(t))
			// Save the secrets first: if the kill lost them, the machines would be unrecoverable.
			w.run("apply", "-auto-approve", "-no-color", "-target=talos_machine_secrets.this")
			stateFile := w.dir + "/terraform.tfstate"
			saved, err := os.ReadFile(stateFile)
			if err != nil {
				t.Fatal(err)
			}
			cmd := w.command("apply", "-auto-approve", "-no-color", "-input=false")
			apply := proctest.Start(t, cmd)
			wait.Until(t, moment, func() (any, bool) { return machines[0].State(), reached(machines[0]) })
			// The apply may have finished already.
			if err := syscall.Kill(-apply.PID(), syscall.SIGKILL); err != nil && !errors.Is(err, syscall.ESRCH) {
				t.Fatal(err)
			}
			_ = apply.Wait()
			// The local backend rewrites its file in place, so a kill can truncate it. The server's
			// HTTP backend would still have the previous version.
			if state, _ := os.ReadFile(stateFile); !json.Valid(state) {
				if err := os.WriteFile(stateFile, saved, 0o600); err != nil {
					t.Fatal(err)
				}
			}
			w.apply(c.config(t))
			wantRunning(t, machines...)
			w.wantNoChanges()
			w.run("destroy", "-auto-approve", "-no-color")
			wantReset(t, machines...)
		})
	}
}
