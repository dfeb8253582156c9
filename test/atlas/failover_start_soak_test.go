//go:build integration && soak

//soak:part failover

package atlas

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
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

func TestFailoverObstacles(t *testing.T) {
	t.Setenv("PATH", proctest.BinDir(t)+":"+os.Getenv("PATH"))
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
		w := s.startWorkload("a", "data")
		identity, lost := s.identity("a"), s.vm("a").Host
		others := slices.DeleteFunc(slices.Clone(threeHosts), func(host string) bool { return host == lost })
		broken, spare := others[0], others[1]
		s.makeImmutable(filepath.Join(s.baseDir(broken), "vms"))
		s.freehold("cordon host %s", spare)
		died := time.Now()
		s.powerOff(lost)
		wait.Within(s, 3*time.Minute, "the VM fails on "+broken, func() (atlasv1.VirtualMachineStatus, bool) {
			vm := s.vm("a")
			return vm, vm.Host == broken && !vm.Failover.FailingSince.IsZero()
		})
		s.Log(readyCondition(s.vm("a").Readiness).Message)
		s.freehold("uncordon host %s", spare)
		s.awaitFailover(w, lost, died)
		if host := s.vm("a").Host; host != spare {
			s.Errorf("the VM runs on %s, want %s", host, spare)
		}
		if events := s.freehold("get events --for vm/a"); !strings.Contains(events, "failed over from host "+broken+" to "+spare) {
			s.Errorf("the events do not show the failover:\n%s", events)
		}
		s.requireOneOwner()
		s.compareIdentities(identity, s.identity("a"), true)
		w.Finish(workload.Limits{})
	})
}
