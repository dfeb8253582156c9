//go:build integration && soak

//soak:part failover

package atlas

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// keepStorageDaemons keeps the current metald of a host from replacing storage daemons, which begins with a listing of locks.
func (s site) keepStorageDaemons(host string) (release func()) {
	s.Helper()
	return s.setMetaldTrap(host, "skip", "lock ls")
}

// The host freezes after it has received keys for a new address, and before its storage daemons have switched to them.
func testFormerAddress(t *testing.T) {
	s := startSite(t, 1, small)
	host, second := s.vm("a").Host, s.lanAddress(50)
	first := s.host(host).Registration.Address.String()
	s.keepWriting()
	release := s.keepStorageDaemons(host)
	s.ip("-n %s address add %s/24 dev eth0", s.namespace(host), second)
	s.ip("-n %s route add %s/32 dev eth0 src %s", s.namespace(host), s.cephAddress, second)
	s.freehold("label host %s route=changed", host) // makes the server check the keys
	wait.Until(s, "the host has the new key of a disk", func() (string, bool) {
		log, _ := os.ReadFile(filepath.Join(s.dir, "data/hosts", host+".log"))
		return "", strings.Count(string(log), "restarting a storage daemon") >= 4
	})

	var thaw func()
	s.loseHost(func(host string) { thaw = s.freezeHost(host) })
	release()
	if blocked := s.blocked(); !slices.Equal(blocked, []string{first, second}) {
		s.Errorf("Ceph blocks %v, want %s and %s", blocked, first, second)
	}
	s.requireNoStaleWrites(host, thaw, s.partition(host, s.serverAddress))
}
