//go:build integration && soak

package metal

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

func runSoak(t *testing.T, kills, vms int) {
	t.Helper()
	s := newSoak(t, vms)
	for s.kills < kills && !t.Failed() {
		s.round()
		if s.rounds%4 == 0 {
			s.settle()
		}
	}
	s.settle()
	s.finish()
	t.Logf("%d kills of metald, %d of QEMU, %d stops of metald; %v; %d starts of QEMU", s.kills, s.qemuKills, s.pauses, s.sent, len(s.starts()))
}

// soak is the state of one run.
type soak struct {
	t      *testing.T
	r      *region
	h      *host
	rng    *rand.Rand
	models []*vmModel
	log    string // path of the QEMU launch log

	rounds, kills, qemuKills, pauses int

	mu        sync.Mutex
	sent      map[string]int
	snapshots map[string]bool // created and not yet deleted
}

// vmModel is the expected state of one VM.
type vmModel struct {
	id, address string
	rng         *rand.Rand

	exists bool
	want   desiredState
	spec   metalv1.VMSpec
	// pending is a request that got no response.
	pending *request

	// boot is the last boot ID, or empty if the guest may have rebooted since.
	boot string
	// counted is the number of QEMU launches at the last check, and maxStarts is how many more are
	// allowed. restarted requires at least one more.
	counted, maxStarts int
	restarted          bool
}

type desiredState struct {
	power                string
	memory, disk         int64
	ports                string // allowed by the firewall; always includes 80
	note                 string
	generation, restarts int64
}

type request struct {
	name, method, path string
	body               any
	// status is the success status. others lists the other acceptable ones.
	status int
	others []int
	apply  func(*vmModel)
	// maxStarts is how many QEMU launches the request may cause.
	maxStarts int
	mayReboot bool
}

// newSoak starts a host that logs each QEMU launch, because polling could miss a short-lived
// process.
func newSoak(t *testing.T, vms int) *soak {
	t.Helper()
	seed := uint64(time.Now().UnixNano())
	if text := os.Getenv("SOAK_SEED"); text != "" {
		var err error
		if seed, err = strconv.ParseUint(text, 10, 64); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("SOAK_SEED=%d", seed)
	s := &soak{t: t, r: newRegion(t), rng: rand.New(rand.NewPCG(seed, 1)), sent: map[string]int{}, snapshots: map[string]bool{}}
	path, log := loggingQEMU(t)
	s.log = log
	s.h = s.r.newHostWith("PATH="+path+":"+os.Getenv("PATH"), "--storage-reserve-mib=0")
	for i := range vms {
		s.models = append(s.models, &vmModel{
			id: fmt.Sprintf("vm-%d", i), address: public(10 + i), rng: rand.New(rand.NewPCG(seed, uint64(2+i))),
		})
	}
	s.watch()
	return s
}

// loggingQEMU returns a directory with a QEMU wrapper that logs each VM launch.
func loggingQEMU(t *testing.T) (dir, log string) {
	t.Helper()
	real, err := exec.LookPath("qemu-system-x86_64")
	if err != nil {
		t.Fatal(err)
	}
	dir, err = os.MkdirTemp("", "qemu")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	log = filepath.Join(dir, "starts")
	script := "#!/bin/sh\ncase \"$*\" in *guest=*) echo \"$*\" >>" + log + ";; esac\nexec " + real + " \"$@\"\n"
	err = errors.Join(
		os.WriteFile(filepath.Join(dir, "qemu-system-x86_64"), []byte(script), 0o755), os.WriteFile(log, nil, 0o600),
		os.Chmod(dir, 0o711), os.Chmod(log, 0o666), //nolint:gosec // written by unprivileged VM users
	)
	if err != nil {
		t.Fatal(err)
	}
	return dir, log
}

// starts returns the VM ID of each QEMU launch.
func (s *soak) starts() (ids []string) {
	s.t.Helper()
	data, err := os.ReadFile(s.log)
	if err != nil {
		s.t.Fatal(err)
	}
	for line := range strings.Lines(string(data)) {
		_, after, _ := strings.Cut(line, "guest=")
		id, _, _ := strings.Cut(after, " ")
		id, _, _ = strings.Cut(id, ",")
		ids = append(ids, id)
	}
	return ids
}

func (s *soak) startsOf(id string) (n int) {
	for _, other := range s.starts() {
		if other == id {
			n++
		}
	}
	return n
}

// watch checks continuously that no disk is open in two QEMU processes.
func (s *soak) watch() {
	stop, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		tick := time.NewTicker(100 * time.Millisecond)
		defer tick.Stop()
		for {
			for disk, pids := range s.h.processes() {
				if len(pids) > 1 {
					s.t.Errorf("two processes have %s open: %v", disk, pids)
				}
			}
			select {
			case <-tick.C:
			case <-stop:
				return
			}
		}
	}()
	s.t.Cleanup(func() {
		close(stop)
		<-done
	})
}

// round kills or pauses metald, usually while requests are in flight.
func (s *soak) round() {
	s.rounds++
	switch dice := s.rng.IntN(10); {
	case dice < 7:
		s.requests(time.Duration(s.rng.IntN(1200)) * time.Millisecond)
	case dice < 8:
		s.h.kill()
		s.kills++
	case dice < 9:
		s.killQEMU()
		s.requests(time.Duration(s.rng.IntN(300)) * time.Millisecond)
	default:
		s.pause()
		return
	}
	s.checkNoReboots("while metald was dead")
	for s.rng.IntN(3) == 0 {
		s.h.startAndKill(time.Duration(s.rng.IntN(1500)) * time.Millisecond)
		s.kills++
	}
	s.h.start()
	for _, v := range s.models {
		s.resolve(v)
	}
	s.checkNoReboots("when metald was back")
}

// checkDesired compares a VM's desired state with the model.
func (v *vmModel) checkDesired(actual *metalv1.VM) error {
	d := actual.Desired
	got := desiredState{
		power: string(d.Power), memory: int64(d.MemoryMiB), disk: d.DiskMiB,
		note: d.Metadata["note"], generation: d.Generation, restarts: d.RestartGeneration,
	}
	if ingress := d.Network.Firewall.Ingress; len(ingress) > 0 {
		got.ports = ingress[0].Ports
	}
	if got != v.want {
		return fmt.Errorf("desired state = %+v, want %+v", got, v.want)
	}
	return nil
}

// checkNoReboots checks that no guest has rebooted unexpectedly.
func (s *soak) checkNoReboots(when string) {
	s.t.Helper()
	for _, v := range s.models {
		if v.boot == "" || v.want.power == "paused" || v.pending != nil {
			continue
		}
		if a, err := s.r.guestPage(v.address, "/boot-id"); err == nil && a != v.boot {
			s.t.Errorf("%s rebooted %s: %s, was %s", v.id, when, a, v.boot)
		}
	}
}

// killQEMU kills one of the VMs' processes.
func (s *soak) killQEMU() {
	for _, v := range s.models {
		for _, text := range s.processesOf(v.id) {
			pid, err := strconv.Atoi(text)
			if err != nil {
				continue
			}
			v.boot = ""
			v.maxStarts++
			s.qemuKills++
			if err := syscall.Kill(pid, syscall.SIGKILL); err != nil && !errors.Is(err, syscall.ESRCH) {
				s.t.Error(err)
			}
			return
		}
	}
}

// pause stops metald for a while.
func (s *soak) pause() {
	s.pauses++
	s.h.send(syscall.SIGSTOP)
	<-time.After(time.Duration(s.rng.IntN(2000)) * time.Millisecond) // the random pause length is the test input
	s.checkNoReboots("while metald was paused")
	s.h.send(syscall.SIGCONT)
}

// settle waits for all VMs to converge and verifies them on the host.
func (s *soak) settle() {
	s.t.Helper()
	for _, v := range s.models {
		if !v.exists {
			s.h.waitDeleted(v.id)
			v.counted, v.maxStarts, v.boot = s.startsOf(v.id), 0, ""
			continue
		}
		if s.t.Failed() {
			return
		}
		s.check(v)
	}
	s.deleteSnapshots()
}

func (s *soak) check(v *vmModel) {
	s.t.Helper()
	a := s.h.until(v.id, "converged", func(actual *metalv1.VM) bool {
		o := actual.Observed
		return string(o.State) == v.want.power && o.Error == nil && o.RestartGeneration == v.want.restarts &&
			(o.Generation == v.want.generation || o.RestartRequired && o.Phase == metalv1.PhaseReady)
	})
	if err := v.checkDesired(a); err != nil {
		s.t.Errorf("%s: %v", v.id, err)
	}
	if size := s.disk(v.id); size != v.want.disk<<20 {
		s.t.Errorf("%s has a disk of %d MiB, want %d", v.id, size>>20, v.want.disk)
	}
	if pids := s.processesOf(v.id); len(pids) == 1 != (v.want.power != "stopped") {
		s.t.Errorf("%s: desired power %s, processes %v", v.id, v.want.power, pids)
	}
	if v.want.power == "running" {
		s.checkGuest(v)
	}
	// Every launch must have a cause.
	n, least := s.startsOf(v.id)-v.counted, 0
	if v.restarted {
		least = 1
	}
	if n < least || n > v.maxStarts {
		s.t.Errorf("%s was started %d times, want %d to %d", v.id, n, least, v.maxStarts)
	}
	v.counted, v.maxStarts, v.restarted = v.counted+n, 0, false
}

// checkGuest verifies the VM from inside the guest.
func (s *soak) checkGuest(v *vmModel) {
	s.t.Helper()
	boot := s.r.bootID(v.address)
	if v.boot != "" && boot != v.boot {
		s.t.Errorf("%s rebooted: %s, was %s", v.id, boot, v.boot)
	}
	v.boot = boot
	open := v.want.ports != "80"
	wait.NoError(s.t, fmt.Sprintf("%s is open at port 8080: %v", v.id, open), func() error {
		if _, err := s.r.guestPage(v.address+":8080", "/"); (err == nil) != open {
			return fmt.Errorf("request error: %w", err)
		}
		return nil
	})
	if v.want.note == "" {
		return
	}
	wait.NoError(s.t, v.id+" knows its metadata", func() error {
		text, err := s.r.guestPage(v.address, "/metadata")
		if err == nil && !strings.Contains(text, v.want.note) {
			err = fmt.Errorf("%s, without %s", text, v.want.note)
		}
		return err
	})
}

// processesOf returns the PIDs that have any of a VM's layers open. After an interrupted snapshot,
// the top layer may not be open yet.
func (s *soak) processesOf(id string) (all []string) {
	for disk, pids := range s.h.processes() {
		for _, pid := range pids {
			if strings.Contains(disk, "/vms/"+id+"/") && !slices.Contains(all, pid) {
				all = append(all, pid)
			}
		}
	}
	return all
}

// disk returns the virtual size of a VM's disk.
func (s *soak) disk(id string) (bytes int64) {
	s.t.Helper()
	wait.NoError(s.t, "the disk of "+id, func() error {
		layers, err := filepath.Glob(filepath.Join(s.h.base, "vms", id, "disk.*.qcow2"))
		if err != nil || len(layers) == 0 {
			return fmt.Errorf("it has no disk: %w", err)
		}
		top, number := "", -1
		for _, l := range layers {
			if n, err := strconv.Atoi(strings.Split(filepath.Base(l), ".")[1]); err == nil && n > number {
				number, top = n, l
			}
		}
		out, err := exec.Command("qemu-img", "info", "-U", "--output=json", top).Output()
		if err != nil {
			return err
		}
		var info struct {
			Size int64 `json:"virtual-size"`
		}
		err = json.Unmarshal(out, &info)
		bytes = info.Size
		return err
	})
	return bytes
}

// deleteSnapshots deletes all snapshots on the host.
func (s *soak) deleteSnapshots() {
	s.t.Helper()
	dirs, err := filepath.Glob(filepath.Join(s.h.base, "snapshots", "*"))
	if err != nil {
		s.t.Fatal(err)
	}
	for _, f := range dirs { // include those whose create response was lost
		s.snapshots[filepath.Base(f)] = true
	}
	for id := range s.snapshots {
		wait.NoError(s.t, "the snapshot "+id+" is deleted", func() error {
			a, err := s.h.try(http.MethodDelete, "/v1/snapshots/"+id, nil)
			if err == nil && a.Status != http.StatusNoContent && a.Status != http.StatusNotFound {
				err = fmt.Errorf("%d %s", a.Status, a.Body)
			}
			return err
		})
		delete(s.snapshots, id)
	}
}

// finish starts every VM, so that each guest is verified at the end.
func (s *soak) finish() {
	s.t.Helper()
	for _, v := range s.models {
		switch {
		case !v.exists:
			s.send(v, s.choose(v))
		case v.want.power != "running":
			s.send(v, request{name: "power", method: http.MethodPut, path: vmPath(v.id) + "/power", body: map[string]any{"state": "running"},
				status: http.StatusAccepted, maxStarts: 1, apply: func(v *vmModel) {
					if v.want.power == "stopped" {
						v.boot = ""
					}
					v.want.power = "running"
					v.want.generation++
				}})
		}
	}
	s.settle()
	for _, word := range []string{"SECRET", s.h.base} {
		for line := range bytes.Lines([]byte(s.h.logs.String())) {
			if bytes.Contains(line, []byte(word)) {
				s.t.Errorf("the log has %q: %s", word, line)
			}
		}
	}
}
