//go:build integration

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

	"freehold.dev/freehold/internal/testkit/wait"
)

// TestRandomKills kills metald again and again while VMs are made, changed and deleted, and holds all that is seen of the host
// and of the guests against what was declared.
//
// SOAK_SEED repeats the requests and the times of an earlier run, as far as a busy machine does.
func TestRandomKills(t *testing.T) { runSoak(t, 4, 2) }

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
	s.ready()
	t.Logf("%d kills of metald, %d of QEMU, %d stops of metald; %v; %d starts of QEMU", s.kills, s.qemuKills, s.pauses, s.sent, len(s.starts()))
}

// soak is a host under requests and kills, and what is known of it.
type soak struct {
	t        *testing.T
	r        *region
	h        *host
	rng      *rand.Rand
	subjects []*subject
	log      string // of QEMU's starts

	rounds, kills, qemuKills, pauses int

	mu        sync.Mutex
	sent      map[string]int
	snapshots map[string]bool // that were answered, and not deleted
}

// subject is a VM, and what it is to be.
type subject struct {
	id, address string
	rng         *rand.Rand

	exists bool
	want   wanted
	spec   map[string]any
	// open is a request without an answer.
	open *request

	// boot is the guest's, "" where it may be another than that which was seen last.
	boot string
	// counted are the starts of its QEMU that were there when it was settled last, causes how many may have come since,
	// restarted that one has to have come.
	counted, causes int
	restarted       bool
}

// wanted is a declaration.
type wanted struct {
	power                string
	memory, disk         int64
	ports                string // that the firewall lets in; 80 is always one of them
	note                 string
	generation, restarts int64
}

type request struct {
	name, method, path string
	body               any
	// status is what it is answered with where it is accepted; others are those that refuse it rightly.
	status int
	others []int
	apply  func(*subject)
	// causes a start of QEMU; disturbs: the guest may boot.
	causes   int
	disturbs bool
}

// newSoak starts a host whose QEMU tells of each of its starts, as the kernel's scheduler may be too quick for who looks.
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
	path, log := tellingQEMU(t)
	s.log = log
	s.h = s.r.newHostWith("PATH="+path+":"+os.Getenv("PATH"), "--storage-reserve-mib=0")
	for i := range vms {
		s.subjects = append(s.subjects, &subject{
			id: fmt.Sprintf("vm-%d", i), address: public(10 + i), rng: rand.New(rand.NewPCG(seed, uint64(2+i))),
		})
	}
	s.watch()
	return s
}

// tellingQEMU answers a folder with a QEMU that writes a line to the log for each VM that it is started for.
func tellingQEMU(t *testing.T) (folder, log string) {
	t.Helper()
	real, err := exec.LookPath("qemu-system-x86_64")
	if err != nil {
		t.Fatal(err)
	}
	folder, err = os.MkdirTemp("", "qemu")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(folder) })
	log = filepath.Join(folder, "starts")
	script := "#!/bin/sh\ncase \"$*\" in *guest=*) echo \"$*\" >>" + log + ";; esac\nexec " + real + " \"$@\"\n"
	err = errors.Join(
		os.WriteFile(filepath.Join(folder, "qemu-system-x86_64"), []byte(script), 0o755), os.WriteFile(log, nil, 0o600),
		os.Chmod(folder, 0o711), os.Chmod(log, 0o666), //nolint:gosec // VMs' users write there
	)
	if err != nil {
		t.Fatal(err)
	}
	return folder, log
}

// starts are QEMU's, by the id of the VM.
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

// watch looks for a disk with two QEMUs until the test ends.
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

// round sends requests, and does something bad to metald meanwhile, or at rest.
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
	s.undisturbed("while metald was dead")
	for s.rng.IntN(3) == 0 {
		s.h.startAndKill(time.Duration(s.rng.IntN(1500)) * time.Millisecond)
		s.kills++
	}
	s.h.start()
	for _, v := range s.subjects {
		s.resolve(v)
	}
	s.undisturbed("when metald was back")
}

// requests makes some of each VM, some at once, and kills metald after the delay.
func (s *soak) requests(delay time.Duration) {
	var group sync.WaitGroup
	for _, v := range s.subjects {
		n := s.rng.IntN(3)
		group.Go(func() {
			for range n {
				if v.open != nil || !s.send(v, s.choose(v)) {
					return
				}
			}
		})
	}
	<-time.After(delay) // when metald dies is what is tried here
	s.h.kill()
	s.kills++
	group.Wait()
}

// choose draws a request that is right for the VM as it is declared.
func (s *soak) choose(v *subject) request {
	path := vm(v.id)
	if !v.exists {
		spec := s.h.spec(v.address)
		return request{name: "create", method: http.MethodPut, path: path, body: spec, status: http.StatusAccepted, others: []int{http.StatusConflict},
			causes: 1, disturbs: true, apply: func(v *subject) {
				v.exists, v.spec = true, spec
				v.want = wanted{power: "running", memory: 128, disk: 256, generation: 1}
			}}
	}
	change := func(name string, body any, apply func(*wanted)) request {
		return request{name: name, method: http.MethodPut, path: path + "/" + name, body: body, status: http.StatusAccepted, others: []int{http.StatusOK},
			apply: func(v *subject) {
				apply(&v.want)
				v.want.generation++
			}}
	}
	for {
		switch v.rng.IntN(12) {
		case 0, 1:
			return s.power(v, change)
		case 2, 3:
			if v.want.power != "running" {
				continue
			}
			return request{name: "restart", method: http.MethodPost, path: path + "/restart", status: http.StatusAccepted, causes: 1, disturbs: true,
				apply: func(v *subject) { v.want.restarts++; v.restarted = true }}
		case 4:
			memory := 288 - v.want.memory // 128 or 160
			return change("compute", map[string]any{"cpu_millicores": 1000, "memory_mib": memory}, func(w *wanted) { w.memory = memory })
		case 5:
			disk := v.want.disk + 16
			return change("disk", map[string]any{"disk_mib": disk}, func(w *wanted) { w.disk = disk })
		case 6, 7:
			return s.firewall(v, change)
		case 8:
			note := letters(8)
			return change("metadata", map[string]any{"metadata": map[string]string{"note": note}}, func(w *wanted) { w.note = note })
		case 9, 10:
			return request{name: "snapshot", method: http.MethodPost, path: path + "/snapshots", status: http.StatusCreated, others: []int{http.StatusConflict},
				apply: func(*subject) {}}
		default:
			return request{name: "delete", method: http.MethodDelete, path: path, status: http.StatusAccepted, disturbs: true,
				apply: func(v *subject) { v.exists, v.restarted = false, false }}
		}
	}
}

type changer func(name string, body any, apply func(*wanted)) request

func (s *soak) power(v *subject, change changer) request {
	states := []string{"running", "stopped", "paused"}
	to := states[v.rng.IntN(3)]
	for to == v.want.power {
		to = states[v.rng.IntN(3)]
	}
	q := change("power", map[string]any{"state": to}, func(w *wanted) { w.power = to })
	if to == "stopped" || v.want.power == "stopped" {
		q.disturbs = true
		apply := q.apply
		q.apply = func(v *subject) { apply(v); v.restarted = false }
	}
	if v.want.power == "stopped" {
		q.causes = 1
	}
	return q
}

func (s *soak) firewall(v *subject, change changer) request {
	ports := map[string]string{"": "80", "80": "80-8080", "80-8080": "80"}[v.want.ports]
	network, _ := s.h.spec(v.address)["network"].(map[string]any)
	network["firewall"] = map[string]any{
		"enabled": true, "egress": []any{},
		"ingress": []any{map[string]any{"protocol": "tcp", "ports": ports, "prefixes": []string{worldPrefix4}}},
	}
	return change("network", network, func(w *wanted) { w.ports = ports })
}

// send makes the request, and tells whether it was answered.
func (s *soak) send(v *subject, q request) bool {
	s.mu.Lock()
	s.sent[q.name]++
	s.mu.Unlock()
	// What may happen counts from before it was asked for.
	v.causes += q.causes
	if q.disturbs {
		v.boot = ""
	}
	a, err := s.h.try(q.method, q.path, q.body)
	switch {
	case err != nil:
		v.open = &q
		return false
	case a.status == q.status || q.method == http.MethodPut && a.status == http.StatusOK:
		q.apply(v)
		if q.name == "snapshot" {
			s.mu.Lock()
			s.snapshots[a.word("id")] = true
			s.mu.Unlock()
		}
	default:
		for _, status := range q.others {
			if a.status == status {
				return true
			}
		}
		s.t.Errorf("%s %s: %d %s", q.method, q.path, a.status, a.text)
	}
	return true
}

// resolve finds out whether the request without an answer was carried out: only by what the API says.
func (s *soak) resolve(v *subject) {
	s.t.Helper()
	q := v.open
	v.open = nil
	if q == nil {
		return
	}
	switch q.name {
	case "snapshot":
		return // its id was never told: it expires
	case "create", "delete": // the same again is the same
		wait.NoError(s.t, q.name+" again", func() error {
			a, err := s.h.try(q.method, q.path, q.body)
			switch {
			case err != nil:
				return err
			case a.status == http.StatusAccepted, q.name == "delete" && a.status == http.StatusNotFound:
				q.apply(v)
				return nil
			}
			return fmt.Errorf("%d %s", a.status, a.text)
		})
		return
	}
	a := s.h.call(http.StatusOK, http.MethodGet, vm(v.id), nil)
	before := v.want
	q.apply(v)
	if err := v.declared(a); err != nil {
		happened := err
		v.want = before
		if err := v.declared(a); err != nil {
			s.t.Errorf("%s of %s was either carried out or not: %v, %v", q.name, v.id, happened, err)
		}
		if q.name == "restart" {
			v.restarted = false
		}
	}
}

// declared tells how the declaration differs from what was asked for.
func (v *subject) declared(a *answer) error {
	network, _ := a.at("desired", "network", "firewall", "ingress").([]any)
	ports := ""
	if len(network) > 0 {
		rule, _ := network[0].(map[string]any)
		ports, _ = rule["ports"].(string)
	}
	got := wanted{
		power: a.word("desired", "power"), memory: a.number("desired", "memory_mib"), disk: a.number("desired", "disk_mib"), ports: ports,
		note: a.word("desired", "metadata", "note"), generation: a.number("desired", "generation"), restarts: a.number("desired", "restart_generation"),
	}
	if got != v.want {
		return fmt.Errorf("declared is %+v, want %+v", got, v.want)
	}
	return nil
}

// undisturbed checks that guests that nobody asked to boot have not.
func (s *soak) undisturbed(when string) {
	s.t.Helper()
	for _, v := range s.subjects {
		if v.boot == "" || v.want.power == "paused" || v.open != nil {
			continue
		}
		if a, err := s.r.guestPage(v.address, "/boot-id"); err == nil && a != v.boot {
			s.t.Errorf("%s booted %s: %s, before %s", v.id, when, a, v.boot)
		}
	}
}

// killQEMU kills one of the VMs' processes.
func (s *soak) killQEMU() {
	for _, v := range s.subjects {
		for _, text := range s.processesOf(v.id) {
			pid, err := strconv.Atoi(text)
			if err != nil {
				continue
			}
			v.boot = ""
			v.causes++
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
	<-time.After(time.Duration(s.rng.IntN(2000)) * time.Millisecond) // how long it is away is what is tried here
	s.undisturbed("while metald stood still")
	s.h.send(syscall.SIGCONT)
}

// settle waits until all is as declared, and checks that it really is.
func (s *soak) settle() {
	s.t.Helper()
	for _, v := range s.subjects {
		if !v.exists {
			s.h.gone(v.id)
			v.counted, v.causes, v.boot = s.startsOf(v.id), 0, ""
			continue
		}
		if s.t.Failed() {
			return
		}
		s.check(v)
	}
	s.deleteSnapshots()
}

func (s *soak) check(v *subject) {
	s.t.Helper()
	a := s.h.until(v.id, "it is as declared", func(a *answer) bool {
		return a.word("observed", "state") == v.want.power && a.at("observed", "error") == nil &&
			a.number("observed", "restart_generation") == v.want.restarts &&
			(a.number("observed", "generation") == v.want.generation || a.at("observed", "restart_required") == true && a.word("observed", "phase") == "ready")
	})
	if err := v.declared(a); err != nil {
		s.t.Errorf("%s: %v", v.id, err)
	}
	if size := s.disk(v.id); size != v.want.disk<<20 {
		s.t.Errorf("%s has a disk of %d MiB, want %d", v.id, size>>20, v.want.disk)
	}
	if pids := s.processesOf(v.id); len(pids) == 1 != (v.want.power != "stopped") {
		s.t.Errorf("%s is declared %s and has the processes %v", v.id, v.want.power, pids)
	}
	if v.want.power == "running" {
		s.guest(v)
	}
	// The starts are those that were asked for.
	n, least := s.startsOf(v.id)-v.counted, 0
	if v.restarted {
		least = 1
	}
	if n < least || n > v.causes {
		s.t.Errorf("%s was started %d times, want %d to %d", v.id, n, least, v.causes)
	}
	v.counted, v.causes, v.restarted = v.counted+n, 0, false
}

// guest asks the guest itself.
func (s *soak) guest(v *subject) {
	s.t.Helper()
	boot := s.r.bootID(v.address)
	if v.boot != "" && boot != v.boot {
		s.t.Errorf("%s booted: %s, before %s", v.id, boot, v.boot)
	}
	v.boot = boot
	open := v.want.ports != "80"
	wait.NoError(s.t, fmt.Sprintf("%s is open at port 8080: %v", v.id, open), func() error {
		if _, err := s.r.guestPage(v.address+":8080", "/"); (err == nil) != open {
			return fmt.Errorf("asked, it answers %w", err)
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

// processesOf are a VM's QEMUs. A snapshot that was cut off leaves an overlay that none has open yet, so any layer counts.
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

// disk answers the size of a VM's disk.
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

// deleteSnapshots deletes the ones that are known, and looks for what is of none.
func (s *soak) deleteSnapshots() {
	s.t.Helper()
	folders, err := filepath.Glob(filepath.Join(s.h.base, "snapshots", "*"))
	if err != nil {
		s.t.Fatal(err)
	}
	for _, f := range folders { // some were never answered, so nobody knows them
		s.snapshots[filepath.Base(f)] = true
	}
	for id := range s.snapshots {
		wait.NoError(s.t, "the snapshot "+id+" is deleted", func() error {
			a, err := s.h.try(http.MethodDelete, "/v1/snapshots/"+id, nil)
			if err == nil && a.status != http.StatusNoContent && a.status != http.StatusNotFound {
				err = fmt.Errorf("%d %s", a.status, a.text)
			}
			return err
		})
		delete(s.snapshots, id)
	}
}

// ready ends with all VMs running, so that all of them are seen to be well.
func (s *soak) ready() {
	s.t.Helper()
	for _, v := range s.subjects {
		switch {
		case !v.exists:
			s.send(v, s.choose(v))
		case v.want.power != "running":
			s.send(v, request{name: "power", method: http.MethodPut, path: vm(v.id) + "/power", body: map[string]any{"state": "running"},
				status: http.StatusAccepted, causes: 1, apply: func(v *subject) {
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
