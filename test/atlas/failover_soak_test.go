//go:build integration && soak

//soak:part failover

package atlas

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// longerThanFailover is how long a fault lasts that must not cause a failover.
const longerThanFailover = 70 * time.Second

// Each group of scenarios has a site of its own. They mostly wait, so three run at once, even on two cores.
func TestFailover(t *testing.T) {
	t.Setenv("PATH", strings.Join([]string{installTraps(t), proctest.BinDir(t), os.Getenv("PATH")}, ":"))
	var lanes sync.WaitGroup
	lanes.Go(func() {
		t.Run("server", testServerFaultsDuringFailover)
		t.Run("three OSDs", testFailoverWithoutAnOSD)
		t.Run("former address", testFormerAddress)
	})
	lanes.Go(func() {
		t.Run("stale copies", testStaleCopies)
		t.Run("false alarms", testFalseAlarms)
	})
	lanes.Go(func() {
		t.Run("migrations", testLossDuringMigration)
		t.Run("dead hosts", testDeadHosts)
	})
	lanes.Wait()
}

func TestFailoverDemo(t *testing.T) {
	out, err := proctest.Command(t, "freehold", "demo", "--failover").CombinedOutput()
	t.Logf("freehold demo --failover:\n%s", out)
	if err != nil || !strings.Contains(string(out), " 0 missing;") {
		t.Fatalf("the demo has failed: %v", err)
	}
}

// loseHost applies fault to the host of the VM a under the workload. It returns that host once the VM runs elsewhere
// with its identity and all records, and only its new host answers for its address.
func (s site) loseHost(fault func(host string)) (lost string) {
	s.Helper()
	w := s.startWorkload("a", "data")
	identity := s.identity("a")
	lost = s.vm("a").Host
	at := time.Now()
	fault(lost)
	s.awaitFailover(w, lost, at)
	s.requireOneOwner()
	s.compareIdentities(identity, s.identity("a"), true)
	w.Finish(workload.Limits{})
	return lost
}

// keepWriting makes the guest of the VM a write to both disks by itself, so that a stale copy has writes pending.
func (s site) keepWriting() {
	s.Helper()
	const loop = "while :; do for f in " + payloads + "; do dd if=/dev/urandom of=$f bs=4k count=1 conv=notrunc,fsync; done; sleep 0.2; done"
	s.ssh("a", "("+loop+") </dev/null >/dev/null 2>&1 &")
}

// requireNoStaleWrites requires that the disks of the VM a do not change from when wake lets its stale copy reach Ceph
// until after that copy's host has returned. It stops the new copy meanwhile. Only readmit lets the server reach the host.
func (s site) requireNoStaleWrites(lost string, wake, readmit func()) {
	s.Helper()
	s.freehold("stop vm a --wait")
	var want string
	wait.Until(s, "the new host has saved its record", func() (string, bool) {
		previous := want
		want = s.diskDigest()
		return want, want == previous
	})
	unchanged := func() error {
		if s.diskDigest() != want {
			return errors.New("the content of the disks has changed")
		}
		return nil
	}
	wake()
	s.requireFor(20*time.Second, "the stale copy writes nothing", unchanged)
	s.freehold("start vm a --wait")
	s.get("a", "/hostname")
	s.requireOneOwner()
	s.freehold("stop vm a --wait")
	want = s.diskDigest()
	readmit()
	s.awaitReturn(lost)
	s.must(unchanged())
	s.freehold("start vm a --wait")
	s.records("a", "data")
}

func (s site) createOn(host, name, flags string) {
	s.Helper()
	s.freehold("create vm %s %s %s --host-selector %s=%s --wait", name, small, flags, atlasv1.LabelHost, host)
}

func testStaleCopies(t *testing.T) {
	s := startSite(t, 1, small)

	s.run("a host freezes and resumes later", func(s site) {
		s.keepWriting()
		var thaw func()
		lost := s.loseHost(func(host string) { thaw = s.freezeHost(host) })
		// Otherwise the server would kill the stale copy before it could try to write.
		heal := s.partition(lost, s.serverAddress)
		s.requireNoStaleWrites(lost, thaw, heal)
	})

	s.run("a host with other VMs is cut off from the server and from Ceph", func(s site) {
		host := s.vm("a").Host
		s.createOn(host, "shared", "--storage-pool ceph")
		s.createOn(host, "local", "")
		s.createOn(otherHost(host), "peer", "")
		shared, local := s.startWorkload("shared"), s.startWorkload("local")
		boots := s.get("shared", "/boot-id") + s.get("local", "/boot-id")
		s.keepWriting()
		var reachServer, reachCeph func()
		s.loseHost(func(host string) {
			reachServer = s.partition(host, s.serverAddress)
			reachCeph = s.partition(host, s.cephAddress)
		})
		s.requireMeshReachesNewCopy("peer")
		s.requireNoStaleWrites(host, reachCeph, reachServer)
		local.Finish(workload.Limits{Interruption: 20 * time.Second})
		shared.Finish(workload.Limits{})
		s.requireMeshReachesNewCopy("local")
		s.waitRecovered("vm/shared vm/local")
		if s.get("shared", "/boot-id")+s.get("local", "/boot-id") != boots || s.vm("shared").Host != host {
			s.Error("a VM without failover has rebooted or moved")
		}
		s.converged("a", "local", "peer", "shared")
	})
}

func otherHost(host string) string {
	return threeHosts[(slices.Index(threeHosts, host)+1)%len(threeHosts)]
}

func (s site) requireMeshReachesNewCopy(from string) {
	s.Helper()
	boot := s.get("a", "/boot-id")
	wait.Until(s, from+" reaches the new copy over the mesh", func() (string, bool) {
		body, _ := s.request(from, "/try?url=http://"+s.vm("a").MeshIPv4.String()+"/boot-id")
		return body, strings.Contains(body, boot)
	})
}

func testDeadHosts(t *testing.T) {
	s := startSite(t, 1, small)

	s.run("two hosts die in a row, and the kernel of the first keeps answering", func(s site) {
		var start func()
		first := s.loseHost(func(host string) { start = s.killUserspace(host) })
		second := s.loseHost(s.powerOff)
		start()
		s.powerOn(second)
		s.awaitReturn(first)
		s.awaitReturn(second)
		s.converged("a")
		s.requireOneOwner()
	})

	s.run("a host reaches Ceph from a second address", func(s site) {
		host, second := s.vm("a").Host, s.lanAddress(50)
		first := s.host(host).Registration.Address
		// The open connections keep the first address, and new ones get the second.
		s.ip("-n %s address add %s/24 dev eth0", s.namespace(host), second)
		s.ip("-n %s route add %s/32 dev eth0 src %s", s.namespace(host), s.cephAddress, second)
		wait.Until(s, "the host has keys for its second address", func() (bool, bool) {
			return false, strings.Contains(s.ceph("ceph", "auth ls"), "network "+second+"/")
		})
		s.keepWriting()
		var thaw func()
		s.loseHost(func(host string) { thaw = s.freezeHost(host) })
		blocked := s.blocked()
		s.Logf("the host has the addresses %s and %s, and Ceph blocks %v", first, second, blocked)
		if !slices.Contains(blocked, second) {
			s.Error("the second address is not blocked")
		}
		s.requireNoStaleWrites(host, thaw, s.partition(host, s.serverAddress))
		if blocked := s.blocked(); len(blocked) > 0 {
			s.Errorf("Ceph still blocks %v", blocked)
		}
	})

	s.run("a host whose guest still writes is deleted by force, and joins again", func(s site) {
		s.keepWriting()
		var start func()
		lost := s.loseHost(func(host string) {
			start = s.stopMetald(host)
			s.waitVMNotReady("a", "unreachable")
			s.freehold("delete host %s --force --yes", host)
		})
		s.requireNoStaleWrites(lost, func() {}, func() {
			start()
			// The fence must apply from the first moment, not only once the server has recognized the machine.
			joined := wait.Until(s, "the host joins again", func() (*atlasv1.Host, bool) {
				host, err := client.Hosts(s.client).Get(s.Context(), lost)
				return host, err == nil
			})
			if meta.FindCondition(joined.Status.Conditions, atlasv1.ConditionFenced) == nil && len(s.blocked()) > 0 {
				s.Errorf("the host has joined without the condition Fenced: %+v", joined.Status.Conditions)
			}
		})
		s.freehold("migrate vm a --to %s --wait", lost)
		s.records("a", "data")
		s.converged("a")
	})
}

// requireNoFailover requires that no host is fenced for a long time, and that the VM a stays where it is.
func (s site) requireNoFailover() {
	s.Helper()
	home := s.vm("a").Host
	s.requireFor(longerThanFailover, "nothing fails over", func() error {
		if vm := s.vm("a"); vm.Host != home || vm.Failover != nil {
			return fmt.Errorf("the VM is on %s after the failover %+v", vm.Host, vm.Failover)
		}
		for _, host := range threeHosts {
			if fence := s.fence(host); fence != nil {
				return fmt.Errorf("host %s is fenced: %s", host, fence.Message)
			}
		}
		return nil
	})
}

// awaitExplanation waits until the VM a says why it does not fail over.
func (s site) awaitExplanation(why string) {
	s.Helper()
	c := wait.Until(s, "the VM says why it stays", func() (*meta.Condition, bool) {
		c := meta.FindCondition(s.vm("a").Conditions, atlasv1.ConditionFailedOver)
		return c, c != nil && c.Status == meta.ConditionFalse && strings.Contains(c.Message, why)
	})
	s.Logf("VM a: %s: %s", c.Reason, c.Message)
}

func testFalseAlarms(t *testing.T) {
	s := startSite(t, 1, small)
	home, boot := s.vm("a").Host, s.get("a", "/boot-id")
	undisturbed := workload.Limits{Interruption: 20 * time.Second}
	survives := func(name string, limits workload.Limits, fault func(site)) {
		s.run(name, func(s site) {
			w := s.startWorkload("a", "data")
			fault(s)
			s.waitRecovered("host/h1 host/h2 host/h3 storage-pool/ceph vm/a")
			w.Finish(limits)
			if vm := s.vm("a"); vm.Host != home || vm.Failover != nil || s.get("a", "/boot-id") != boot || len(s.blocked()) > 0 {
				s.Errorf("the VM has rebooted, or its host was fenced: %+v", vm)
			}
		})
	}

	survives("a host is cut off from the server", undisturbed, func(s site) {
		defer s.partition(home, s.serverAddress)()
		s.requireNoFailover()
		s.awaitExplanation("has heard from the host")
	})
	survives("a host is cut off from Ceph", workload.Limits{}, func(s site) {
		defer s.partition(home, s.cephAddress)()
		s.requireNoFailover()
	})
	survives("metald is down, and the server restarts", undisturbed, func(s site) {
		defer s.stopMetald(home)()
		s.waitVMNotReady("a", "unreachable")
		s.server.Kill()
		s.startServer()
		s.requireNoFailover()
		s.awaitExplanation("has heard from the host")
	})
	survives("the server is cut off from all hosts", undisturbed, func(s site) {
		for _, host := range threeHosts {
			defer s.partition(host, s.serverAddress)()
		}
		s.requireNoFailover()
	})
	// When everything returns at once, Ceph has forgotten the host's clients, and the server has long not reached it.
	survives("all hosts are cut off from the server and from Ceph", workload.Limits{}, func(s site) {
		for _, host := range threeHosts {
			defer s.partition(host, s.cephAddress)()
			defer s.partition(host, s.serverAddress)()
		}
		s.requireNoFailover()
	})
}

// startSlowMigration starts a live migration of the VM a, and returns its name and its destination once the guest's
// memory is being copied. That takes about a minute.
func (s site) startSlowMigration() (name, destination string) {
	s.Helper()
	source := s.vm("a").Host
	spec := atlasv1.MigrationSpec{VirtualMachine: "a", Host: otherHost(source), ThroughputMiBps: 2}
	migration, err := client.Migrations(s.client).Create(s.Context(), &atlasv1.Migration{Spec: spec})
	s.must(err)
	name = migration.Metadata.Name
	wait.Until(s, "memory is being copied", func() (atlasv1.MigrationStatus, bool) {
		m := s.migration(name)
		// The kernel is copied first, and is smaller than the memory.
		return m, m.Phase == atlasv1.MigrationCopying && m.Progress != nil && m.Progress.TotalBytes > 128<<20
	})
	return name, spec.Host
}

func (s site) migration(name string) atlasv1.MigrationStatus {
	s.Helper()
	migration, err := client.Migrations(s.client).Get(s.Context(), name)
	s.must(err)
	return migration.Status
}

func (s site) awaitFailedMigration(name string) {
	s.Helper()
	m := wait.Until(s, "the migration fails", func() (atlasv1.MigrationStatus, bool) {
		m := s.migration(name)
		return m, m.Phase == atlasv1.MigrationFailed
	})
	s.Logf("migration: %s", readyCondition(m.Readiness).Message)
}

func testLossDuringMigration(t *testing.T) {
	s := startSite(t, 1, small)
	settled := func(s site) {
		s.converged("a")
		s.onlyKeysFor(s.vm("a").Host, metalv1.VMNamespace(s.vm("a").ID), metalv1.VolumeNamespace(s.volume("data").ID))
		s.requireOneOwner()
	}

	s.run("the source dies", func(s site) {
		migration, _ := s.startSlowMigration()
		lost := s.loseHost(s.powerOff)
		s.awaitFailedMigration(migration)
		s.powerOn(lost)
		s.awaitReturn(lost)
		settled(s)
	})

	s.run("the source freezes and resumes later", func(s site) {
		s.keepWriting()
		migration, _ := s.startSlowMigration()
		var thaw func()
		lost := s.loseHost(func(host string) { thaw = s.freezeHost(host) })
		s.awaitFailedMigration(migration)
		s.requireNoStaleWrites(lost, thaw, s.partition(lost, s.serverAddress))
		settled(s)
	})

	// The two hosts still reach each other, so the memory keeps arriving.
	s.run("the source is cut off from the server and from Ceph", func(s site) {
		w, source := s.startWorkload("a", "data"), s.vm("a").Host
		migration, _ := s.startSlowMigration()
		reachServer, reachCeph := s.partition(source, s.serverAddress), s.partition(source, s.cephAddress)
		wait.Within(s, 3*time.Minute, "the VM runs elsewhere", func() (atlasv1.VirtualMachineStatus, bool) {
			vm := s.vm("a")
			return vm, vm.Host != source && vm.State == atlasv1.StateRunning
		})
		w.AwaitWrite()
		s.requireOneOwner()
		reachCeph()
		reachServer()
		s.awaitReturn(source)
		w.Finish(workload.Limits{})
		s.Logf("the migration is %s", s.migration(migration).Phase)
		settled(s)
	})

	s.run("the destination dies", func(s site) {
		w, boot := s.startWorkload("a", "data"), s.get("a", "/boot-id")
		migration, destination := s.startSlowMigration()
		s.powerOff(destination)
		s.awaitFailedMigration(migration)
		w.AwaitWrite()
		s.powerOn(destination)
		s.awaitReturn(destination)
		w.Finish(workload.Limits{Interruption: 20 * time.Second})
		if s.get("a", "/boot-id") != boot {
			s.Error("the guest rebooted")
		}
		settled(s)
	})
}
