//go:build integration && soak

//soak:part systemd-host

package metal

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// Under systemd, a storage daemon is a unit of its own. It must outlive metald, and serve its guest until that has shut down.
func TestSharedDiskUnderSystemd(t *testing.T) {
	r := newRegion(t)
	c := r.startCeph(cluster.Options{})
	s := r.newSystemdHost(t, 2048, 4096)
	s.startMetald()
	spec := s.outer.spec("")
	spec.StoragePool = cephPool
	spec.Image.Cmdline = "quiet"
	for _, namespace := range []string{metalv1.VMNamespace("web"), metalv1.ImageNamespace(spec.Image.RootFS.SHA256)} {
		key := c.newKey(t, netip.MustParseAddr(public(1)), namespace)
		s.until("the host has a key", func() error { return s.atlas().PutStorageKey(t.Context(), cephPool, namespace, key) })
	}
	s.until("the VM is accepted", func() error {
		_, err := s.atlas().CreateVM(t.Context(), "web", spec)
		return err
	})
	boot := s.waitGuest()
	const putRecord = "ip netns exec fh-1 curl -sS --fail-with-body -m 60 -X PUT http://198.18.0.2/records/"
	s.run(putRecord + "1")

	t.Log("metald restart")
	const findDaemon = "pgrep qemu-storage"
	daemon := s.run(findDaemon)
	s.run("systemctl stop metald; " + putRecord + "2; systemctl start metald")
	if s.waitGuest() != boot || s.run(findDaemon) != daemon {
		t.Error("the guest or its storage daemon restarted with metald")
	}

	t.Log("host reboot")
	s.run("systemctl disable metald")
	s.reboot()
	log := s.run("cat /var/lib/freehold/metald/vms/web/serial.log")
	if !strings.Contains(log, "reboot: Power down") || strings.Contains(log, "I/O error") {
		t.Errorf("the guest did not shut down cleanly:\n%s", proctest.Tail(log, 3000))
	}
	var locks []ceph.Lock
	pathtest.Must(t, r.outside.in(func() (err error) {
		locks, err = c.Client().Locks(t.Context(), ceph.Ref{Namespace: metalv1.VMNamespace("web"), Image: "disk.0"})
		return err
	}))
	if len(locks) > 0 {
		t.Errorf("the storage daemon did not release its lock before the network stopped: %+v", locks)
	}
	s.run("systemctl start metald")
	s.waitGuest()
	records, err := s.page("/records")
	if err != nil || !slices.Equal(strings.Fields(records), []string{"1", "2"}) {
		t.Errorf("records = %q, %v; want 1 and 2", records, err)
	}

	t.Log("deletion")
	s.outer.must(s.atlas().DeleteVM(t.Context(), "web"))
	s.until("no unit is left", func() error {
		_, err := s.try(`! systemctl list-units --all --no-legend 'freehold-*' | grep .`)
		return err
	})
}
