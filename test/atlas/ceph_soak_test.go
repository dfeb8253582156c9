//go:build integration && soak

//soak:part ceph

package atlas

import (
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// signalCeph sends a signal to those of Ceph's daemons whose names match pattern.
func (s sandbox) signalCeph(pattern string, signal syscall.Signal) {
	s.Helper()
	files, _ := filepath.Glob(filepath.Join(s.dir, "data/ceph", pattern+".pid"))
	for _, file := range files {
		text, err := os.ReadFile(file)
		s.must(err)
		pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
		s.must(err)
		s.must(syscall.Kill(pid, signal))
	}
}

func (s sandbox) waitPoolNotReady(why string) {
	s.Helper()
	s.waitNotReady("the pool", why, func() meta.Readiness {
		pool, err := client.StoragePools(s.client).Get(s.Context(), "ceph")
		s.must(err)
		return pool.Status.Readiness
	})
}

// waitRecovered is like "freehold wait", but does not fail while an object is still stalled.
func (s sandbox) waitRecovered(objects string) {
	s.Helper()
	s.freehold(`wait %s --for=jsonpath={.status.conditions[?(@.type=="Ready")].status}=True`, objects)
}

func (s sandbox) setPoolKey(key string) {
	s.Helper()
	file := filepath.Join(s.TempDir(), "key")
	s.must(os.WriteFile(file, []byte(key), 0o600))
	s.freehold("set storage-pool ceph --ceph-key-file %s", file)
}

func TestCephFaults(t *testing.T) {
	s := startCephSandbox(t)
	// underLoad requires that the guest neither reboots nor loses a record during fault.
	underLoad := func(name string, fault func(sandbox)) {
		s.run(name, func(s sandbox) {
			w, boot := s.startWorkload("a", "data"), s.get("a", "/boot-id")
			fault(s)
			s.waitRecovered("storage-pool/ceph vm/a volume/data")
			w.Finish(workload.Limits{})
			if s.get("a", "/boot-id") != boot {
				s.Error("the guest rebooted")
			}
		})
	}

	underLoad("the cluster hangs, and local VMs are not affected", func(s sandbox) {
		s.signalCeph("*", syscall.SIGSTOP)
		defer s.signalCeph("*", syscall.SIGCONT)
		s.waitVMNotReady("a", "does not respond")
		s.waitPoolNotReady("does not respond")
		s.waitNotReady("the volume", "does not respond", func() meta.Readiness { return s.volume("data").Readiness })
		s.freehold("create vm late %s --storage-pool ceph", small)
		s.waitVMNotReady("late", "storage pool ceph is not ready")
		s.freehold("create vm local %s --wait", small)
		s.freehold("delete vm local")
	})
	s.run("a VM that waited for the cluster starts", func(s sandbox) {
		s.get("late", "/hostname")
		s.freehold("delete vm late")
	})
	underLoad("the pool is full", func(s sandbox) {
		s.ceph("ceph", "osd pool set-quota %s max_bytes 1024", cluster.Pool)
		defer s.ceph("ceph", "osd pool set-quota %s max_bytes 0", cluster.Pool)
		s.waitVMNotReady("a", "is full")
		s.waitPoolNotReady("is full")
	})
	underLoad("the pool's key is wrong", func(s sandbox) {
		s.setPoolKey("AQAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA==")
		s.waitPoolNotReady("spec.ceph.key")
		s.setPoolKey(s.ceph("ceph", "auth get-key client.%s", cluster.User))
	})
	underLoad("metald is killed during a migration", func(s sandbox) {
		s.freehold("migrate vm a")
		s.killHosts()
		s.converged("a")
	})
	underLoad("the server and the cluster are killed", sandbox.killServer)
	underLoad("a drain", func(s sandbox) {
		host := s.vm("a").Host
		s.freehold("drain host %s --wait", host)
		s.freehold("uncordon host %s", host)
		s.onlyKeysFor(s.vm("a").Host, metalv1.VMNamespace(s.vm("a").ID), metalv1.VolumeNamespace(s.volume("data").ID))
	})

	s.run("a volume moves between pools and hosts, despite kills", func(s sandbox) {
		records := s.records("a", "data")
		s.guestVolume(http.MethodDelete, "a", "data")
		s.freehold("detach volume data --wait")
		move := func(name string, kill func(sandbox)) {
			s.freehold("migrate volume data --storage-pool %s", name)
			kill(s)
			wait.Until(s, "the volume is in "+name, func() (atlasv1.VolumeStatus, bool) {
				volume := s.volume("data")
				return volume, volume.StoragePool == name && volume.State == atlasv1.VolumeDetached && volume.FormerStoragePool == ""
			})
		}
		move(atlasv1.DefaultStoragePool, sandbox.killHosts)
		move("ceph", sandbox.killServer)
		s.freehold("migrate vm a --wait")
		s.freehold("attach volume data --vm a --wait")
		s.checkRecords("a", "data", records)
		s.noLocalDisks()
	})

	s.run("a local VM moves into Ceph, and is deleted from a full pool", func(s sandbox) {
		s.freehold("create vm b %s --wait", small)
		w, identity := s.startWorkload("b"), s.identity("b")
		s.freehold("stop vm b --wait")
		s.Log(s.freehold("migrate vm b --storage-pool ceph --wait"))
		s.freehold("start vm b --wait")
		s.freehold("migrate vm b --wait")
		w.Finish(workload.Limits{})
		s.compareIdentities(identity, s.identity("b"), true)
		s.noLocalDisks()

		s.ceph("ceph", "osd pool set-quota %s max_bytes 1024", cluster.Pool)
		s.waitPoolNotReady("is full")
		_, err := client.VirtualMachines(s.client).Delete(s.Context(), "b", client.DeleteOptions{})
		s.must(err)
		s.waitVMNotReady("b", "the disk's data is freed")
		s.ceph("ceph", "osd pool set-quota %s max_bytes 0", cluster.Pool)
		s.converged("a")
		s.waitRecovered("storage-pool/ceph vm/a volume/data")
	})

	s.run("a new installation adopts the disks", func(s sandbox) {
		records := s.records("a", "data")
		w := s.replaceServer("", "a")
		s.acceptAll("a")
		w.Finish(workload.Limits{})
		s.freehold("migrate vm a --wait")
		s.checkRecords("a", "data", records)
		s.freehold("delete vm a")
		s.freehold("delete volume data")
		s.awaitEmptyPool()
	})
}
