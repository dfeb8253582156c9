//go:build integration && soak

package test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// armPowerLosses makes each machine lose power once, on entering some stage of its life. In none of
// these stages does it run a healthy etcd member that was not about to stop anyway.
func (s *simulator) armPowerLosses(t *testing.T) {
	t.Helper()
	stages := []string{"installing", "booting", "rebooting", "upgrading", "resetting"}
	for i, address := range s.Addresses {
		s.fault(t, address, fmt.Sprintf(`{"kind":"power-loss","stage":%q}`, stages[i%len(stages)]))
	}
}

// failHardware causes each kind of hardware failure the given number of times, and responds as an
// operator would. Only workers die or lose their disks: with the users' scale-downs, doing that to a
// control plane could destroy its data. TestRandomHistories covers those failures.
func (u *user) failHardware(times int, ended *atomic.Bool) {
	incidents := []func(){u.swapLeases, u.corruptMember, u.blankWorker, u.killWorker}
	for range times {
		for _, i := range u.rng.Perm(len(incidents)) {
			if !ended.Load() {
				incidents[i]()
			}
		}
	}
}

// registered returns the machine objects by hardware UUID.
func (u *user) registered() map[string]object {
	var list object
	if status, data := u.do("GET", "/api/v1/machines?limit=500", "", 0); status != http.StatusOK || json.Unmarshal(data, &list) != nil {
		u.t.Errorf("list machines: %d %s", status, data)
	}
	objects := map[string]object{}
	for _, m := range list.items() {
		objects[m.str("status.hardware.uuid")] = m
	}
	return objects
}

// victim waits for a machine that matches, is on, and is registered and not being deleted.
func (u *user) victim(match func(simMachine) bool) simMachine {
	return wait.Until(u.t, "a machine can be made to fail", func() (simMachine, bool) {
		objects := u.registered()
		candidates := slices.DeleteFunc(u.sim.machines(u.t), func(m simMachine) bool {
			return !match(m) || m.Stage == "off" || objects[m.UUID] == nil || objects[m.UUID].str("metadata.deletionTimestamp") != ""
		})
		if len(candidates) == 0 {
			return simMachine{}, false
		}
		return candidates[u.rng.IntN(len(candidates))], true
	})
}

func hasRole(role string) func(simMachine) bool {
	return func(m simMachine) bool { return m.Role == role }
}

// excuse allows for an operation on a peer of m that has passed the quorum rule just as m fails.
func (u *user) excuse(m simMachine) {
	for _, peer := range u.sim.machines(u.t) {
		if m.Role == "controlplane" && peer.Cluster == m.Cluster && peer.Role == m.Role {
			u.excused[peer.UUID]++
		}
	}
}

func (w *chaosEnv) assertQuorumKept() {
	for _, m := range w.sim.machines(w.t) {
		if m.QuorumLosses > w.excused[m.UUID] {
			w.t.Errorf("stopping machine %s cost etcd its quorum: %+v", m.Address, m)
		}
	}
}

func (u *user) swapLeases() {
	a := u.victim(func(m simMachine) bool { return m.Role != "" })
	b := u.victim(func(m simMachine) bool { return m.UUID != a.UUID })
	u.t.Logf("swap %s (%s) and %s (%s)", a.Address, a.Role, b.Address, b.Role)
	u.excuse(a)
	u.excuse(b)
	u.sim.request(u.t, "POST", "/machines/"+a.Address+"/swap/"+b.Address, "", nil)
	for uuid, address := range map[string]string{a.UUID: b.Address, b.UUID: a.Address} {
		wait.Until(u.t, "a machine is followed to "+address, func() (object, bool) {
			for _, kind := range []string{"network-refuse", "network-hang"} { // It cannot be found otherwise.
				u.sim.request(u.t, "DELETE", "/machines/"+address+"/faults/"+kind, "", nil)
			}
			m := u.registered()[uuid]
			return m, m == nil || strings.HasPrefix(m.str("spec.managementAddress"), address+":")
		})
	}
}

func (u *user) corruptMember() {
	m := u.victim(hasRole("controlplane"))
	u.t.Logf("corrupt etcd on %s", m.Address)
	u.excuse(m)
	u.sim.fault(u.t, m.Address, `{"kind":"corrupt-etcd"}`)
	pause(u.t, time.Duration(u.rng.Int64N(int64(3*time.Second))))
	u.sim.request(u.t, "DELETE", "/machines/"+m.Address+"/faults/corrupt-etcd", "", nil)
}

func (u *user) blankWorker() {
	m := u.victim(hasRole("worker"))
	u.t.Logf("blank the disk of %s", m.Address)
	u.sim.request(u.t, "DELETE", "/machines/"+m.Address+"/disk", "", nil)
}

// killWorker powers a worker off for good, and deletes it with force.
func (u *user) killWorker() {
	m := u.victim(hasRole("worker"))
	u.t.Logf("kill %s", m.Address)
	u.sim.request(u.t, "POST", "/machines/"+m.Address+"/power/off", "", nil)
	wait.Until(u.t, "the dead machine "+m.Address+" is deleted", func() (string, bool) {
		o := u.registered()[m.UUID]
		if o == nil {
			return "", true
		}
		path := "/api/v1"
		if labels, _ := o.at("metadata.labels").(map[string]any); labels["rezuscloud.io/tenant"] != nil {
			path += fmt.Sprint("/tenants/", labels["rezuscloud.io/tenant"])
		}
		status, data := u.do("DELETE", path+"/machines/"+o.str("metadata.name")+"?force=true", "", 0)
		return string(data), status < http.StatusMultipleChoices
	})
}
