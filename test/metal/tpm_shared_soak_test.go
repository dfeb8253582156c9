//go:build integration && soak

//soak:part hardware

package metal

import (
	"bytes"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func newSharedTPMRig(t *testing.T) *tpmRig {
	c := newRegion(t).startCeph(cluster.Options{})
	r := tpmRigOn(t, c.region.newPair())
	r.spec.StoragePool = cephPool
	for _, namespace := range []string{metalv1.VMNamespace(migratingVM), metalv1.ImageNamespace(r.spec.Image.RootFS.SHA256)} {
		c.grant(r.a, namespace)
		c.grant(r.b, namespace)
	}
	return r
}

// tpmProxy returns the PID of the VM's proxy on host a.
func (r *tpmRig) tpmProxy() int {
	r.t.Helper()
	processes, err := filepath.Glob("/proc/[0-9]*")
	pathtest.Must(r.t, err)
	for _, process := range processes {
		command, _ := os.ReadFile(filepath.Join(process, "cmdline"))
		dir, _ := os.Readlink(filepath.Join(process, "cwd"))
		if dir == r.path("") && bytes.HasSuffix(command, []byte(vm.TPMSocket+"\x00")) {
			pid, _ := strconv.Atoi(filepath.Base(process))
			return pid
		}
	}
	r.t.Fatal("the TPM has no proxy")
	return 0
}

func TestTPMFollowsASharedDiskThroughAnAbort(t *testing.T) {
	r := newSharedTPMRig(t)
	r.start()
	for value, mode := range map[string]metalv1.MigrationMode{"hot": live, "off": cold} {
		r.b.migrate(value, from(r.a, mode), metalv1.MigrationReady)
		r.store(value)
		r.b.abort(value)
		r.checkOwner(r.a)
		r.expect(value, "an aborted "+string(mode)+" migration")
	}
	r.a.kill()
	r.store("own") // without failover, the TPM does not need metald
	r.a.start()
}

func TestTPMOfAVMThatCanFailOver(t *testing.T) {
	r := newSharedTPMRig(t)
	r.spec.Network.Failover = true
	r.start()
	r.a.kill()
	const nvUnavailable = "\x00\x00\x09\x23"
	if response := r.tryTPM(tpmWrite + tpmOwner + tpmIndex + tpmNoPassword + "0003ffffff0000"); !bytes.HasSuffix(response, []byte(nvUnavailable)) {
		t.Errorf("without metald, a write gives %x", response)
	}
	r.expect("one", "a refused write")
	r.a.start()
	r.store("two")
	r.move(live)
	r.store("new")

	killedAt := time.Now()
	pathtest.Must(t, syscall.Kill(r.tpmProxy(), syscall.SIGKILL))
	r.a.until(migratingVM, "starts again", func(v *metalv1.VM) bool { return v.Observed.StartedAt != nil && v.Observed.StartedAt.After(killedAt) })
	r.expect("new", "a kill of the proxy")
}
