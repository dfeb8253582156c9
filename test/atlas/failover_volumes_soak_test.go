//go:build integration && soak

//soak:part failover

package atlas

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/wait"
)

// addPool adds a storage pool in the same cluster. Its RADOS pool and its user have the same name.
func (s site) addPool(name string) {
	s.Helper()
	s.ceph("ceph", "osd pool create %s 8", name)
	s.ceph("rbd", "pool init %s", name)
	_, err := s.cluster.Ceph(s.Context(), slices.Concat([]string{"auth", "add", "client." + name}, ceph.AdminCaps(name))...)
	s.must(err)
	pool := &atlasv1.StoragePool{}
	pool.Metadata.Name = name
	pool.Spec.Driver = atlasv1.DriverCeph
	key := s.ceph("ceph", "auth get-key client.%s", name)
	pool.Spec.Ceph = &atlasv1.CephPool{Monitors: s.cluster.Client().Monitors, Pool: name, User: name, Key: key}
	_, err = client.StoragePools(s.client).Create(s.Context(), pool)
	s.must(err)
	s.waitRecovered("storage-pool/" + name)
}

// stallTwoCopies calls start, and waits until two of a host's connections have each sent 2 MB to Ceph. It drops the rest
// of what they send, until the host loses power.
func (s site) stallTwoCopies(host string, start func()) {
	s.Helper()
	s.nftOn(host, fmt.Sprintf("table inet stall { set ports { type inet_service; flags dynamic; }; "+
		"chain find { type filter hook output priority 0; ip daddr %[1]s ct original bytes > 2000000 add @ports { tcp sport }; }; "+
		"chain cut { type filter hook output priority 1; ip daddr %[1]s tcp sport @ports drop; }; }", s.cephAddress))
	start()
	twoPorts := regexp.MustCompile(`elements = \{ \d+, \d+`)
	wait.Until(s, "two copies stall", func() (string, bool) {
		ports := s.nftOn(host, "list set inet stall ports")
		return ports, twoPorts.MatchString(ports)
	})
	s.nftOn(host, "flush chain inet stall find")
}

// hasImage reports whether a volume has an image with the given prefix in a RADOS pool.
func (s site) hasImage(volume, pool, prefix string) bool {
	s.Helper()
	var names []string
	s.cephJSON(&names, "rbd", "ls %s/%s", pool, metalv1.VolumeNamespace(s.volume(volume).ID))
	return slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(name, prefix) })
}

// awaitPool waits until a volume is Ready in a pool, and has been erased from its former one.
func (s site) awaitPool(name, pool string) {
	s.Helper()
	wait.Until(s, name+" is in "+pool, func() (atlasv1.VolumeStatus, bool) {
		v := s.volume(name)
		return v, v.StoragePool == pool && v.FormerStoragePool == "" && readyCondition(v.Readiness).Status == meta.ConditionTrue
	})
}

// loseHostWhileVolumesMove cuts the power of a host on which each of four volumes is in the middle of another kind of move.
func (s site) loseHostWhileVolumesMove() {
	const (
		handedOver = "handed-over" // from the host to another, within Ceph
		copied     = "copied"      // from the host's disk to Ceph; the copy is complete, but the host has not switched to it
		halfLocal  = "half-local"  // from the host's disk to Ceph; the copy is partial
		halfShared = "half-shared" // from one pool in Ceph to another; the copy is partial
	)
	volumes := []string{handedOver, copied, halfLocal, halfShared}
	host := s.vm("a").Host
	s.addPool("other")
	s.createOn(otherHost(host), "b", "")
	digests := map[string]string{}
	for _, name := range volumes {
		s.freehold("create volume %s --size 16Mi --storage-pool ceph --vm a --wait", name)
		s.guestVolume(http.MethodPut, "a", name)
		digests[name] = s.ssh("a", "cd /run/volumes/"+name+" && dd if=/dev/urandom of=payload bs=1M count=6 conv=fsync && md5sum payload")
		s.guestVolume(http.MethodDelete, "a", name)
		s.freehold("detach volume %s --wait", name)
	}
	for _, name := range []string{copied, halfLocal} {
		s.freehold("migrate volume %s --storage-pool %s", name, atlasv1.DefaultStoragePool)
	}
	s.awaitPool(copied, atlasv1.DefaultStoragePool)
	s.awaitPool(halfLocal, atlasv1.DefaultStoragePool)

	s.loseHost(func(string) {
		resume := s.setMetaldTrap(otherHost(host), "skip", "ls")
		s.freehold("attach volume %s --vm b", handedOver)
		s.waitNotReady("the volume", "cannot receive the volume", func() meta.Readiness { return s.volume(handedOver).Readiness })
		s.stallTwoCopies(host, func() {
			s.freehold("migrate volume %s --storage-pool ceph", halfLocal)
			s.freehold("migrate volume %s --storage-pool other", halfShared)
		})
		s.holdMetald(host) // until the power returns
		defer s.setMetaldTrap(host, "after", "rename")()
		s.freehold("migrate volume %s --storage-pool ceph", copied)
		s.awaitMetaldExit(host)
		s.powerOff(host)
		const temporary = "next."
		isMoving := s.volume(handedOver).Move != nil
		isComplete := s.hasImage(copied, cluster.Pool, metalv1.DiskImagePrefix)
		arePartial := s.hasImage(halfLocal, cluster.Pool, temporary) && s.hasImage(halfShared, "other", temporary)
		if !isMoving || !isComplete || !arePartial {
			s.Fatalf("the moves have not stopped where they should: moving %t, complete %t, partial %t", isMoving, isComplete, arePartial)
		}
		resume()
	})

	verify := func(name, pool string) {
		s.awaitPool(name, pool)
		if name != handedOver {
			s.freehold("attach volume %s --vm b --wait", name)
		}
		s.guestVolume(http.MethodPut, "b", name)
		if got := s.ssh("b", "cd /run/volumes/"+name+" && md5sum payload"); got != digests[name] {
			s.Errorf("%s has the digest %s, want %s", name, got, digests[name])
		}
	}
	verify(handedOver, "ceph")
	verify(copied, "ceph")
	verify(halfShared, "other")
	if v := s.volume(halfLocal); v.Host != host || v.StoragePool != atlasv1.DefaultStoragePool {
		s.Fatalf("a volume that only %s has is at %+v", host, v)
	}
	s.powerOn(host)
	s.awaitReturn(host)
	verify(halfLocal, "ceph")
	s.onlyVolumes()

	s.freehold("delete vm b")
	s.freehold("delete volume %s", strings.Join(volumes, " "))
	s.converged("a")
	s.onlyKeysFor(s.vm("a").Host, metalv1.VMNamespace(s.vm("a").ID), metalv1.VolumeNamespace(s.volume("data").ID))
}
