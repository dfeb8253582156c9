//go:build integration

package metal

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

const cephPool = "ceph"

// cephCluster is a Ceph cluster on a region's external network.
type cephCluster struct {
	*cluster.Cluster
	region *region
	users  int
}

// startCeph must be called before the region has hosts, which need the cluster to shut down.
func (r *region) startCeph(o cluster.Options) *cephCluster {
	o.Dir = r.t.TempDir()
	o.Address = netip.MustParseAddr(outside4)
	o.Prefix = []string{"nsenter", fmt.Sprintf("--net=/proc/%d/fd/%d", os.Getpid(), r.outside.handle)}
	c, err := cluster.Start(r.t.Context(), o)
	pathtest.Must(r.t, err)
	r.t.Cleanup(c.Stop)
	return &cephCluster{Cluster: c, region: r}
}

// grant gives a host a new key for a namespace, as the server would.
func (c *cephCluster) grant(h *host, namespace string) {
	h.t.Helper()
	pathtest.Must(h.t, h.atlas().PutStorageKey(h.t.Context(), cephPool, namespace, c.newKey(h.t, h.address, namespace)))
}

// newKey creates a namespace, and a user who can use it from one address.
func (c *cephCluster) newKey(t testing.TB, from netip.Addr, namespace string) metalv1.StorageKeySpec {
	t.Helper()
	c.users++
	admin := c.Client()
	key := metalv1.StorageKeySpec{Monitors: admin.Monitors, Pool: admin.Pool, User: fmt.Sprint("host.", c.users)}
	pathtest.Must(t, c.region.outside.in(func() (err error) {
		access := ceph.Access{Namespace: namespace, ReadPrefix: metalv1.ImageNamespacePrefix, From: from}
		key.Secret, err = admin.EnsureUser(t.Context(), key.User, access)
		return errors.Join(err, admin.EnsureNamespace(t.Context(), namespace))
	}))
	return key
}

// BenchmarkSharedDisk compares the path from a VM's QEMU to Ceph with QEMU's own RBD driver. qemu-img stands in for
// the guest, which under emulation would hide the difference. It reports the medians of alternating runs.
func BenchmarkSharedDisk(b *testing.B) {
	r := newRegion(b)
	c := r.startCeph(cluster.Options{Persistent: true})
	h := r.newHost("--log-level", "info")
	c.grant(h, metalv1.VolumeNamespace("data"))
	_, err := h.atlas().CreateVolume(b.Context(), "data", metalv1.VolumeSpec{SizeMiB: 256, StoragePool: cephPool})
	pathtest.Must(b, err)
	spec := h.spec("")
	spec.Power = metalv1.PowerPaused
	spec.Volumes = []metalv1.VolumeAttachment{{ID: "data", Name: "data"}}
	h.create("web", spec)
	h.waitConverged("web")

	_, err = c.RBD(b.Context(), "create", "--size", "256", "direct")
	pathtest.Must(b, err)
	config := filepath.Join(b.TempDir(), "ceph.conf")
	pathtest.Must(b, os.WriteFile(config, c.Client().Config(), 0o600))
	ours := "nbd+unix://?socket=" + filepath.Join(h.base, "shared/1-1/nbd.sock")
	direct := fmt.Sprintf("rbd:%s/direct:id=%s:conf=%s", cluster.Pool, cluster.User, config)

	for _, load := range []struct{ name, flags string }{
		{"write-1m", "-w --pattern=1 -s 1M -c 256"}, {"read-1m", "-s 1M -c 1024"},
		{"write-4k", "-w --pattern=1 -s 4k -S 68k -c 3000"}, {"read-4k", "-s 4k -S 68k -c 10000"},
	} {
		took := map[string][]time.Duration{}
		for range 5 {
			for _, disk := range []string{ours, direct} {
				took[disk] = append(took[disk], h.timeRequests(disk, load.flags))
			}
		}
		b.ReportMetric(median(took[direct]).Seconds()/median(took[ours]).Seconds(), "x-"+load.name)
	}
	b.ReportMetric(0, "ns/op")
}

// timeRequests returns how long "qemu-img bench" takes with 16 requests in flight, apart from opening the disk.
func (h *host) timeRequests(disk, flags string) time.Duration {
	h.t.Helper()
	var output []byte
	pathtest.Must(h.t, h.in(func() (err error) {
		output, err = exec.Command("qemu-img", append(strings.Fields("bench -f raw -t none -d 16 "+flags), disk)...).CombinedOutput()
		return err
	}))
	_, result, _ := strings.Cut(string(output), "Run completed in ")
	seconds, _, _ := strings.Cut(result, " ")
	took, err := time.ParseDuration(seconds + "s")
	pathtest.Must(h.t, err)
	return took
}
