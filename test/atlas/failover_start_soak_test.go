//go:build integration && soak

//soak:part failover

package atlas

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// makeImmutable keeps even root from creating files in dir.
func (s site) makeImmutable(dir string) (undo func()) {
	s.Helper()
	const immutable = 0x10 // FS_IMMUTABLE_FL
	f, err := os.Open(dir)
	s.must(err)
	flags, err := unix.IoctlGetUint32(int(f.Fd()), unix.FS_IOC_GETFLAGS)
	s.must(err)
	s.must(unix.IoctlSetPointerInt(int(f.Fd()), unix.FS_IOC_SETFLAGS, int(flags|immutable)))
	return s.once(func() {
		defer f.Close()
		s.must(unix.IoctlSetPointerInt(int(f.Fd()), unix.FS_IOC_SETFLAGS, int(flags)))
	})
}

const qemuProgram = "qemu-system-x86_64"

// qemuScript stands in for QEMU. It fails if its arguments mention the directory that the file "broken" names.
const qemuScript = `#!/bin/sh
if [ -e '%[1]s/broken' ]; then
	case $* in *"$(cat '%[1]s/broken')"*) echo 'QEMU is broken on this host' >&2; exit 1 ;; esac
fi
exec '%[2]s' "$@"
`

// installQEMUScript returns a directory for PATH that has a qemuScript. Unlike [testing.T.TempDir], the users of VMs can read it.
func installQEMUScript(t *testing.T) string {
	dir, err := os.MkdirTemp("/tmp", "freehold-qemu-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	path, err := exec.LookPath(qemuProgram)
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, qemuProgram), fmt.Appendf(nil, qemuScript, dir, path), 0o755)
	}
	if err := errors.Join(err, os.Chmod(dir, 0o755)); err != nil {
		t.Fatal(err)
	}
	return dir
}

// breakQEMU makes QEMU exit at once on a host. Its storage daemons still open the disks.
func (s site) breakQEMU(host string) (repair func()) {
	s.Helper()
	script, err := exec.LookPath(qemuProgram)
	s.must(err)
	file := filepath.Join(filepath.Dir(script), "broken")
	s.must(atomicfile.Write(file, []byte(s.baseDir(host)), 0o644))
	return s.once(func() { s.must(os.Remove(file)) })
}

// failOverTwice cuts the power of the host of the VM a. The VM fails over to a host that has the fault and logs its cause,
// and must then go on to the third.
func (s site) failOverTwice(fault func(host string) (undo func()), cause string) {
	w := s.startWorkload("a", "data")
	identity, lost := s.identity("a"), s.vm("a").Host
	broken := otherHost(lost)
	spare := otherHost(broken)
	undo := fault(broken)
	s.freehold("cordon host %s", spare)
	died := time.Now()
	s.powerOff(lost)
	wait.Within(s, 3*time.Minute, "the VM fails on "+broken, func() (atlasv1.VirtualMachineStatus, bool) {
		vm := s.vm("a")
		return vm, vm.Host == broken && !vm.Failover.FailingSince.IsZero()
	})
	s.Log(readyCondition(s.vm("a").Readiness).Message)
	if log, err := os.ReadFile(filepath.Join(s.dir, "data/hosts", broken+".log")); !strings.Contains(string(log), cause) {
		s.Errorf("the log of %s does not mention %q: %v", broken, cause, err)
	}
	s.freehold("uncordon host %s", spare)
	s.awaitFailover(w, lost, died)
	if host := s.vm("a").Host; host != spare {
		s.Errorf("the VM runs on %s, want %s", host, spare)
	}
	if events := s.freehold("get events --for vm/a"); !strings.Contains(events, "failed over from host "+broken+" to "+spare) {
		s.Errorf("the events do not show the failover:\n%s", events)
	}
	// Nothing fences that host, so it must have closed the disks.
	if open, _ := filepath.Glob(filepath.Join(s.baseDir(broken), "shared/*")); len(open) > 0 {
		s.Errorf("host %s still has %v", broken, open)
	}
	s.onlyKeysFor(spare, metalv1.VMNamespace(s.vm("a").ID), metalv1.VolumeNamespace(s.volume("data").ID))
	s.requireOneOwner()
	s.compareIdentities(identity, s.identity("a"), true)
	w.Finish(workload.Limits{})
	undo()
	s.powerOn(lost)
	s.awaitReturn(lost)
	s.converged("a")
}

func TestFailoverObstacles(t *testing.T) {
	t.Setenv("PATH", strings.Join([]string{installTraps(t), installQEMUScript(t), proctest.BinDir(t), os.Getenv("PATH")}, ":"))
	s := startSite(t, 1, small)

	s.run("the record is damaged", func(s site) {
		w := s.startWorkload("a", "data")
		before := s.vm("a")
		namespace := metalv1.VMNamespace(before.ID)
		s.powerOff(before.Host)
		const laterVersion = 1000
		s.ceph("rados", "--pool %s --namespace %s setomapval %s %020d damaged", cluster.Pool, namespace, metalv1.RecordObject, laterVersion)
		wait.Within(s, 3*time.Minute, "the VM says why it stays", func() (*meta.Condition, bool) {
			c := meta.FindCondition(s.vm("a").Conditions, atlasv1.ConditionFailedOver)
			return c, c != nil && strings.Contains(c.Message, "is damaged")
		})
		if blocked := s.blocked(); len(blocked) > 0 {
			s.Errorf("Ceph blocks %v", blocked)
		}
		s.ceph("rbd", "export --no-progress %s/%s/disk.0 %s", cluster.Pool, namespace, filepath.Join(s.dir, "a.raw")) // as in the guide
		s.powerOn(before.Host)
		w.AwaitWrite()
		s.waitRecovered("vm/a")
		if after := s.vm("a"); after.Host != before.Host || after.Failover != nil {
			s.Errorf("the VM has the status %+v", after)
		}
		w.Finish(workload.Limits{})
	})

	s.run("the new host cannot write the VM's directory", func(s site) {
		s.failOverTwice(func(host string) func() { return s.makeImmutable(filepath.Join(s.baseDir(host), "vms")) }, "operation not permitted")
	})
	s.run("the new host cannot launch QEMU", func(s site) { s.failOverTwice(s.breakQEMU, "QEMU is broken on this host") })
	s.run("volumes are moving", site.loseHostWhileVolumesMove)
	s.run("another machine wants the name of a removed host", site.replaceHost)
}
