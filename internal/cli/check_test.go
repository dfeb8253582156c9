package cli

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cli/check"
)

// fakeGuests responds to probes. The test data is on the simulated disks, so it passes through the server's
// backups, restores and migrations.
type fakeGuests struct {
	region *atlastest.Region
	// distort changes what the guest that is now on host observes.
	distort func(host, command string, o *check.Observation)

	mu     sync.Mutex
	writes int
}

func (f *fakeGuests) probe(_ context.Context, vm string, command ...string) (check.Observation, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	host, id := onHost(f.region, vm)
	o := check.Observation{Hypervisor: "kvm", MTU: 1420, Largest: 1420, Status: 200, Boot: "first", Memory: "data", InterruptionMS: 42}
	switch command[0] {
	case "resolve":
		name, _, _ := strings.Cut(command[1], ".")
		o.Address = atlastest.Get(f.region, atlas.VMs, name).Status.MeshIPv4.String()
	case "write":
		f.writes++
		o.Disk = fmt.Sprintf("%04d", f.writes)
		host.WriteDisk(id, metalv1.BootDiskName, 0, o.Disk)
	case "read":
		o.Disk = host.ReadDisk(id, metalv1.BootDiskName, 0, 4)
	}
	if f.distort != nil {
		f.distort(host.Name, command[0], &o)
	}
	return o, nil
}

// check returns a line for each result, and requires that the run leaves nothing behind.
func (s *shell) check(guests *fakeGuests, hosts []string, skip ...string) (lines string) {
	s.t.Helper()
	results, err := check.Run(s.t.Context(), s.server.Admin, hosts, check.Options{
		Image: "debian", Outbound: "http://192.0.2.1", Skip: skip, Parallel: 2, Timeout: time.Minute, Progress: io.Discard, Probe: guests.probe,
	})
	must(s.t, err)
	for _, r := range results {
		lines += fmt.Sprintf("%s %s %s: %s\n", r.Host, r.Check, r.Outcome, r.Detail)
	}
	if left := s.checkObjects(); left != "" {
		s.t.Errorf("the run left:\n%s", left)
	}
	return lines
}

func (s *shell) checkObjects() string {
	return s.ok("get", "vms,vm-backups,vm-restores,migrations", "-o", "name")
}

func TestCheckPassesOnWorkingHosts(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		r.AddHost("h3", atlastest.Capacity(4096))
		s.ok("create", "vm-backup-policy", "nightly") // its backups would remain
		got := s.check(&fakeGuests{region: r}, []string{"h1", "h2", "h3"})
		if strings.Count(got, " passed: ") != 3*8 {
			t.Errorf("not all checks passed:\n%s", got)
		}
		has(t, got, "h3 migration passed: moved to h1", "stalled for 42 ms")
	})
}

func TestCheckJudgesByTheGuest(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		both := []string{"h1", "h2"}
		has(t, s.check(&fakeGuests{region: r, distort: func(host, command string, o *check.Observation) {
			o.Hypervisor, o.Address = "qemu", "192.0.2.9"
			o.Largest = map[string]int{"h1": 1340}[host]
			switch command {
			case "fetch", "transfer":
				o.Error = "timed out"
			case "read":
				o.Disk = "other"
			}
		}}, both),
			"h1 kvm failed: the guest is emulated; enable", "h1 network failed: MTU black hole: packets of 1340", "h2 network failed: no packets",
			"h1 dns failed", "h1 outbound failed", "h1 address failed", "h1 backup failed: the restored guest does not have",
			"h1 migration failed: the data on the guest's disk")

		for message, distort := range map[string]func(command string, o *check.Observation){
			"failed: the guest rebooted":             func(command string, o *check.Observation) { o.Boot = command },
			"failed: the data in the guest's memory": func(command string, o *check.Observation) { o.Memory = command },
			"connection reset": func(command string, o *check.Observation) {
				o.Error = map[string]string{"unwatch": "connection reset"}[command]
			},
		} {
			guests := &fakeGuests{region: r, distort: func(_, command string, o *check.Observation) { distort(command, o) }}
			has(t, s.check(guests, both, "address", "backup"), "h1 migration failed", message, "h1 backup skipped")
		}
	})
}

func TestCheckSkipsWhatCannotApply(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		r.AddHost("full", atlastest.Capacity(512))
		r.AddHost("tight", atlastest.Capacity(1024))
		s.ok("cordon", "host", "h2")
		s.ok("delete", "address-pool", "lan")
		guests := &fakeGuests{region: r}
		has(t, s.check(guests, []string{"full", "h1", "h2"}, "backup"),
			"full boot skipped: host full lacks 768 MiB", "h2 boot skipped: host h2 is cordoned", "h2 kvm skipped", "h1 dns passed",
			"h1 network skipped: needs a working guest", "h1 address skipped: there is no default", "h1 migration skipped")
		has(t, s.check(guests, []string{"h1", "tight"}, "backup"), "h1 migration skipped: host tight lacks", "tight migration passed")
		has(t, s.fails("check", "host/h2"), "no host could be checked")
		has(t, s.fails("check", "hosts", "h9"), `host "h9" not found`)
		has(t, s.fails("check", "hosts", "--skip", "boot"), "is not one of")
	})
}

// neverBoot makes all logins on h1 wait.
func neverBoot(r *atlastest.Region) {
	r.Host("h1").Handle("GET /v1/vms/{id}/console", func(w http.ResponseWriter, _ *http.Request) {
		atlastest.WriteError(w, metalv1.CodeUnavailable, "still booting")
	})
}

func TestCheckReportsATimeout(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		neverBoot(r)
		got := s.run("check", "hosts", "h1", "--image", "debian", "--timeout", "40s", "-o", "json")
		has(t, got.out, `"result": "failed"`, "wait for the guest to boot: timed out after 40s", "still booting", "the serial log ends with")
		has(t, got.err, "h1 boot: still waiting for the guest to boot", "0 passed, 1 failed, 7 skipped")
		if got.code != 1 {
			t.Errorf("exit %d, want 1", got.code)
		}
	})
}

func TestInterruptedCheckPrintsItsResults(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		neverBoot(r)
		r.AddHost("full", atlastest.Capacity(512))
		running := s.background("check", "hosts", "--image", "debian", "--parallel", "1")
		running.err.await(t, "waiting for the guest to boot")
		running.interrupt()
		running.exits(t, 130)
		has(t, running.out.String(), "host full lacks", "interrupted during this check", "interrupted before this check")
	})
}

func TestCheckHidesWarningsAboutItsObjects(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		neverBoot(r)
		s.intercept("POST /api/v1/virtual-machines", func(w http.ResponseWriter, req *http.Request, next http.Handler) {
			w.Header().Add("Warning", `299 - "about the VM"`)
			next.ServeHTTP(w, req)
		})
		has(t, s.run("create", "vm", "web", "--image", "debian").err, "Warning: about the VM")
		got := s.fails("check", "hosts", "h1", "--image", "debian", "--timeout", "20s")
		has(t, got, "waiting for the guest to boot")
		if strings.Contains(got, "about the VM") {
			t.Errorf("the check printed the warning:\n%s", got)
		}
	})
}

func TestCheckDeletesOnlyItsOwnAndDeadRuns(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		neverBoot(r)
		s.okLine("create vm check-mine-1 --image debian")
		s.okLine("create vm labeled --image debian --labels freehold.dev/check=dead")
		s.okLine("create vm check--1 --image debian --labels freehold.dev/check=")
		foreign := s.checkObjects()
		concurrent := s.background("check", "hosts", "h1", "--image", "debian")
		concurrent.err.await(t, "waiting for the guest to boot")
		withConcurrent := s.checkObjects()

		s.okLine("create vm check-dead-1 --image debian --labels freehold.dev/check=dead --wait")
		s.okLine("create vm-backup check-dead-1 --vm check-dead-1 --labels freehold.dev/check=dead --wait")
		s.ok("cordon", "host", "h2")
		s.fails("check", "hosts", "h2")
		if got := s.checkObjects(); got != withConcurrent {
			t.Errorf("after another run:\n%swant:\n%s", got, withConcurrent)
		}

		concurrent.interrupt()
		concurrent.exits(t, 130)
		if got := s.checkObjects(); got != foreign {
			t.Errorf("after an interrupt:\n%swant:\n%s", got, foreign)
		}
	})
}
