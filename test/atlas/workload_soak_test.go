//go:build integration && soak

//soak:part host-faults

package atlas

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// waitNotReady waits until the object whose readiness get returns is not Ready, and says why.
func (s sandbox) waitNotReady(what, why string, get func() meta.Readiness) {
	s.Helper()
	c := wait.Until(s, fmt.Sprintf("%s is not Ready because of %q", what, why), func() (meta.Condition, bool) {
		c := readyCondition(get())
		return c, c.Status != meta.ConditionTrue && strings.Contains(c.Message, why)
	})
	s.Logf("%s: %s: %s", what, c.Reason, c.Message)
}

func (s sandbox) waitVMNotReady(name, why string) {
	s.Helper()
	s.waitNotReady("VM "+name, why, func() meta.Readiness { return s.vm(name).Readiness })
}

func (s sandbox) waitHostNotReady(name, why string) {
	s.Helper()
	s.waitNotReady("host "+name, why, func() meta.Readiness {
		host, err := client.Hosts(s.client).Get(s.Context(), name)
		s.must(err)
		return host.Status.Readiness
	})
}

// tmpfs is the mount point of a file system that a test can fill.
type tmpfs string

func mountTmpfs(t *testing.T, dir string) tmpfs {
	if err := errors.Join(os.MkdirAll(dir, 0o700), unix.Mount("tmpfs", dir, "tmpfs", 0, "size=64g,mode=711")); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return tmpfs(dir)
}

// shrink leaves only freeBytes of free space, until grow is called.
func (d tmpfs) shrink(s sandbox, freeBytes uint64) (grow func()) {
	resize := func(bytes uint64) error {
		return unix.Mount("", string(d), "", unix.MS_REMOUNT, fmt.Sprint("size=", bytes))
	}
	wait.NoError(s, "the file system shrinks to its content", func() error {
		var fs unix.Statfs_t
		s.must(unix.Statfs(string(d), &fs))
		return resize((fs.Blocks-fs.Bfree)*uint64(fs.Bsize) + freeBytes)
	})
	return func() { s.must(resize(64 << 30)) }
}

func TestWorkloadUnderHostFaults(t *testing.T) {
	// The hosts share a file system of their own, apart from the server's.
	dir := t.TempDir()
	disk := mountTmpfs(t, filepath.Join(dir, "data/hosts"))
	s := startSandboxIn(t, dir)
	s.freehold("wait host/h1 host/h2 --for=ready")
	onH1 := fmt.Sprintf("%s --host-selector %s=h1", small, atlasv1.LabelHost)
	s.freehold("cordon host h2")
	s.freehold("create vm a %s --wait", small)
	s.freehold("uncordon host h2")
	s.freehold("create vm peer %s --host-selector %s=h2 --wait", small, atlasv1.LabelHost)
	recovered := func(s sandbox) { s.freehold("wait host/h1 host/h2 vm/a --for=ready") }

	s.run("the switch port is down until that is reported", func(s sandbox) {
		w := s.startWorkload("a")
		plug := s.unplug("h1")
		s.waitVMNotReady("a", "unreachable")
		status := s.freehold("status")
		for _, want := range []string{"needs attention", "host/h1: failing", "host h1 is unreachable"} {
			if !strings.Contains(status, want) {
				s.Errorf("the status lacks %q:\n%s", want, status)
			}
		}
		// The host has room, but must not count as capacity.
		s.freehold("create vm unplaced %s", onH1)
		wait.Until(s, "the new VM is unschedulable", func() (atlasv1.VirtualMachineStatus, bool) {
			vm := s.vm("unplaced")
			return vm, vm.Host == "" && readyCondition(vm.Readiness).Reason == "Unschedulable"
		})
		plug()
		w.Finish(workload.Limits{})
		recovered(s)
		s.freehold("delete vm unplaced")
	})

	s.run("the host's network is torn down", func(s sandbox) {
		w := s.startWorkload("a")
		for _, damage := range []string{"neighbor flush proxy", "route flush proto 199", "link delete fh%s1", "link delete fhm%s"} {
			s.ip("-n %s %s", s.namespace("h1"), strings.ReplaceAll(damage, "%s", s.prefix("h1")))
			s.ip("neighbor flush dev fhdev%s", s.id())
			w.AwaitWrite()
			s.get("peer", s.meshRequest("a"))
		}
		w.Finish(workload.Limits{Interruption: 30 * time.Second})
		recovered(s)
	})

	s.run("a repair fails", func(s sandbox) {
		w := s.startWorkload("a")
		address := s.vm("a").PublicIPv4
		s.ip("-n %s route add blackhole %s", s.namespace("h1"), address)
		s.waitVMNotReady("a", "another route")
		s.ip("-n %s route delete blackhole %s", s.namespace("h1"), address)
		w.Finish(workload.Limits{})
		recovered(s)
	})

	s.run("the default route is lost", func(s sandbox) {
		w := s.startWorkload("a")
		route := s.ip("-n %s route show default", s.namespace("h1"))
		s.ip("-n %s route delete default", s.namespace("h1"))
		s.killHosts()
		s.waitHostNotReady("h1", "lost its default route")
		s.waitVMNotReady("a", "lost its default route")
		w.AwaitWrite()
		s.ip("-n %s route replace %s", s.namespace("h1"), route)
		w.Finish(workload.Limits{})
		recovered(s)
	})

	s.run("a firewall blocks VMs", func(s sandbox) {
		for why, chain := range map[string]string{
			"chain inet other c": "hook forward priority 0; policy drop;",
			"UDP port 51820, which the mesh needs to reach h2": "hook input priority 0; udp dport 51820 drop;",
		} {
			w := s.startWorkload("a")
			s.ip("netns exec %s nft table inet other { chain c { type filter %s }; }", s.namespace("h1"), chain)
			s.waitHostNotReady("h1", why)
			s.waitVMNotReady("a", why)
			s.freehold("wait host/h2 vm/peer --for=ready")
			s.ip("netns exec %s nft delete table inet other", s.namespace("h1"))
			w.Finish(workload.Limits{})
			recovered(s)
		}
	})

	s.run("a filter that metald cannot see blocks the mesh", func(s sandbox) {
		meshCondition := func(name string) *meta.Condition {
			host, err := client.Hosts(s.client).Get(s.Context(), name)
			s.must(err)
			return meta.FindCondition(host.Status.Conditions, atlasv1.ConditionMeshConnected)
		}
		peers := map[string]string{"h1": "h2", "h2": "h1"}
		for host := range peers {
			if c := meshCondition(host); c != nil {
				s.Fatalf("false alarm on host %s: %s", host, c.Message)
			}
			const chain = "type filter hook prerouting priority 0; ip saddr != 127.0.0.1 udp dport 51820 drop;"
			s.ip("netns exec %s nft table inet other { chain c { %s }; }", s.namespace(host), chain)
		}
		for host, peer := range peers {
			c := wait.Within(s, 5*time.Minute, host+" reports its link to "+peer, func() (*meta.Condition, bool) {
				c := meshCondition(host)
				return c, c != nil && strings.Contains(c.Message, "(UDP port 51820) to "+peer)
			})
			s.Logf("host %s: %s: %s", host, c.Reason, c.Message)
		}
		s.freehold("wait host/h1 host/h2 --for=ready")
		for host := range peers {
			s.ip("netns exec %s nft delete table inet other", s.namespace(host))
		}
		s.get("peer", s.meshRequest("a"))
		for host := range peers {
			wait.Until(s, host+" reports no broken link", func() (*meta.Condition, bool) {
				c := meshCondition(host)
				return c, c == nil
			})
		}
	})

	s.run("the disk is full", func(s sandbox) {
		s.freehold("create vm ballast %s --wait", onH1)
		// Only the deletion of this VM frees space.
		s.must(os.WriteFile(filepath.Join(s.baseDir("h1"), "vms", s.vm("ballast").ID, "ballast"), make([]byte, 128<<20), 0o600))
		boot := s.get("a", "/boot-id")
		w := s.startWorkload("a")
		// The records alone would take long to need more of the host's disk.
		const grow = "for i in $(seq 30); do sleep 1; dd if=/dev/urandom of=/blob$i bs=256k count=1; sync; done"
		s.shell("writing", "mkdir /once && "+grow+" & echo writ''ing", "a")
		defer disk.shrink(s, 0)()
		s.waitVMNotReady("a", "the host's disk is full")
		s.waitHostNotReady("h1", "the host's disk is full")

		s.freehold("create vm-snapshot full --vm a")
		s.waitNotReady("the snapshot", "0 MiB available", func() meta.Readiness {
			snapshot, err := client.VMSnapshots(s.client).Get(s.Context(), "full")
			s.must(err)
			return snapshot.Status.Readiness
		})
		s.freehold("delete vm-snapshot full")

		s.killHosts()
		s.freehold("delete vm ballast")
		w.Finish(workload.Limits{})
		recovered(s)
		if s.get("a", "/boot-id") != boot {
			s.Error("the guest rebooted")
		}
	})

	s.run("the host is drained", func(s sandbox) {
		w := s.startWorkload("a")
		s.freehold("drain host h1 --wait")
		w.Finish(workload.Limits{Interruption: 30 * time.Second})
		if host := s.vm("a").Host; host != "h2" {
			s.Errorf("the VM is on %s", host)
		}
	})
}
