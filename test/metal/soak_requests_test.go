//go:build integration && soak

package metal

import (
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

// requests sends concurrent random requests and kills metald after delay.
func (s *soak) requests(delay time.Duration) {
	var group sync.WaitGroup
	for _, v := range s.models {
		n := s.rng.IntN(3)
		group.Go(func() {
			for range n {
				if v.pending != nil || !s.send(v, s.choose(v)) {
					return
				}
			}
		})
	}
	<-time.After(delay) // the random kill time is the test input
	s.h.kill()
	s.kills++
	group.Wait()
}

// choose returns a random request that is valid in the VM's desired state.
func (s *soak) choose(v *vmModel) request {
	path := vmPath(v.id)
	if !v.exists {
		spec := s.h.spec(v.address)
		return request{name: "create", method: http.MethodPut, path: path, body: spec, status: http.StatusAccepted, others: []int{http.StatusConflict},
			maxStarts: 1, mayReboot: true, apply: func(v *vmModel) {
				v.exists, v.spec = true, spec
				v.want = desiredState{power: "running", memory: 128, disk: 256, generation: 1}
			}}
	}
	change := func(name string, body any, apply func(*desiredState)) request {
		return request{name: name, method: http.MethodPut, path: path + "/" + name, body: body, status: http.StatusAccepted, others: []int{http.StatusOK},
			apply: func(v *vmModel) {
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
			return request{name: "restart", method: http.MethodPost, path: path + "/restart", status: http.StatusAccepted, maxStarts: 1, mayReboot: true,
				apply: func(v *vmModel) { v.want.restarts++; v.restarted = true }}
		case 4:
			memory := 288 - v.want.memory // 128 or 160
			return change("compute", map[string]any{"cpu_millicores": 1000, "memory_mib": memory}, func(w *desiredState) { w.memory = memory })
		case 5:
			disk := v.want.disk + 16
			return change("disk", map[string]any{"disk_mib": disk}, func(w *desiredState) { w.disk = disk })
		case 6, 7:
			return s.firewall(v, change)
		case 8:
			note := letters(8)
			return change("metadata", map[string]any{"metadata": map[string]string{"note": note}}, func(w *desiredState) { w.note = note })
		case 9, 10:
			return request{name: "snapshot", method: http.MethodPost, path: path + "/snapshots", status: http.StatusCreated, others: []int{http.StatusConflict},
				apply: func(*vmModel) {}}
		default:
			return request{name: "delete", method: http.MethodDelete, path: path, status: http.StatusAccepted, mayReboot: true,
				apply: func(v *vmModel) { v.exists, v.restarted = false, false }}
		}
	}
}

type changer func(name string, body any, apply func(*desiredState)) request

func (s *soak) power(v *vmModel, change changer) request {
	states := []string{"running", "stopped", "paused"}
	to := states[v.rng.IntN(3)]
	for to == v.want.power {
		to = states[v.rng.IntN(3)]
	}
	q := change("power", map[string]any{"state": to}, func(w *desiredState) { w.power = to })
	if to == "stopped" || v.want.power == "stopped" {
		q.mayReboot = true
		apply := q.apply
		q.apply = func(v *vmModel) { apply(v); v.restarted = false }
	}
	if v.want.power == "stopped" {
		q.maxStarts = 1
	}
	return q
}

func (s *soak) firewall(v *vmModel, change changer) request {
	ports := map[string]string{"": "80", "80": "80-8080", "80-8080": "80"}[v.want.ports]
	network := firewalled(v.address, "", "", metalv1.EgressUplink, rules{allow("tcp", ports, outsidePrefix4)}, rules{})
	return change("network", network, func(w *desiredState) { w.ports = ports })
}

// send sends a request and reports whether it got a response.
func (s *soak) send(v *vmModel, q request) bool {
	s.mu.Lock()
	s.sent[q.name]++
	s.mu.Unlock()
	// The request can take effect even if its response is lost.
	v.maxStarts += q.maxStarts
	if q.mayReboot {
		v.boot = ""
	}
	a, err := s.h.try(q.method, q.path, q.body)
	switch {
	case err != nil:
		v.pending = &q
		return false
	case a.Status == q.status || q.method == http.MethodPut && a.Status == http.StatusOK:
		q.apply(v)
		if q.name == "snapshot" {
			s.mu.Lock()
			s.snapshots[a.Text("id")] = true
			s.mu.Unlock()
		}
	default:
		if slices.Contains(q.others, a.Status) {
			return true
		}
		s.t.Errorf("%s %s: %d %s", q.method, q.path, a.Status, a.Body)
	}
	return true
}

// resolve uses the API to determine whether the pending request took effect.
func (s *soak) resolve(v *vmModel) {
	s.t.Helper()
	q := v.pending
	v.pending = nil
	if q == nil {
		return
	}
	switch q.name {
	case "snapshot":
		return // its ID is unknown, so it is left to expire
	case "create", "delete": // idempotent
		wait.NoError(s.t, q.name+" again", func() error {
			a, err := s.h.try(q.method, q.path, q.body)
			switch {
			case err != nil:
				return err
			case a.Status == http.StatusAccepted, q.name == "delete" && a.Status == http.StatusNotFound:
				q.apply(v)
				return nil
			}
			return fmt.Errorf("%d %s", a.Status, a.Body)
		})
		return
	}
	a := s.h.must(s.h.atlas().GetVM(s.t.Context(), v.id))
	before := v.want
	q.apply(v)
	if err := v.checkDesired(a); err != nil {
		happened := err
		v.want = before
		if err := v.checkDesired(a); err != nil {
			s.t.Errorf("%s of %s was partially applied: %v, %v", q.name, v.id, happened, err)
		}
		if q.name == "restart" {
			v.restarted = false
		}
	}
}
