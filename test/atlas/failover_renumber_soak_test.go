//go:build integration && soak

//soak:part ceph

package atlas

import (
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// renumber makes a host reach Ceph from the new address to. It removes the address from, unless that is empty.
func (s site) renumber(host, from, to string) {
	s.Helper()
	namespace := s.namespace(host)
	s.ip("-n %s address add %s/32 dev eth0", namespace, to)
	s.ip("-n %s route replace %s/32 dev eth0 src %s", namespace, s.cephAddress, to)
	if from != "" {
		s.ip("-n %s address delete %s/32 dev eth0", namespace, from)
	}
}

// awaitLocks waits until clients at the given address hold the locks of the namespaces, and Ceph has no user for
// another address. It returns those clients.
func (s site) awaitLocks(address string, namespaces []string) (clients []string) {
	s.Helper()
	s.freehold("label host %s checked=%d --overwrite", s.vm("a").Host, time.Now().UnixNano()) // makes the server check the keys
	for _, namespace := range namespaces {
		locks := wait.Within(s, 3*time.Minute, namespace+" is locked from "+address, func() (locks []ceph.Lock, _ bool) {
			s.cephJSON(&locks, "rbd", "lock ls %s/%s/%s", cluster.Pool, namespace, s.rbdImages(namespace)[0].Image)
			return locks, len(locks) == 1 && locks[0].IP().String() == address
		})
		clients = append(clients, locks[0].Address)
	}
	wait.Until(s, "all keys are for "+address, func() (string, bool) {
		users := s.ceph("ceph", "auth ls")
		return "", strings.Count(users, " network ") == strings.Count(users, " network "+address+"/")
	})
	return clients
}

// requireEvicted requires that Ceph blocks each of the clients, and no address as a whole.
func (s site) requireEvicted(clients []string) {
	s.Helper()
	var osdMap struct {
		Clients map[string]string `json:"blocklist"`
	}
	s.cephJSON(&osdMap, "ceph", "osd dump")
	for _, address := range clients {
		if osdMap.Clients[address] == "" {
			s.Errorf("Ceph does not block the client %s, but %v", address, slices.Sorted(maps.Keys(osdMap.Clients)))
		}
	}
	if blocked := s.blocked(); len(blocked) > 0 {
		s.Errorf("Ceph blocks the addresses %v", blocked)
	}
}

// renumbering is a site on which the host of the VM a reaches Ceph from an address that is used for nothing else.
type renumbering struct {
	site
	home, address string
	namespaces    []string
	// clients has the storage daemons at that address.
	clients []string
}

func startRenumbering(t *testing.T) *renumbering {
	t.Setenv("PATH", proctest.BinDir(t)+":"+os.Getenv("PATH"))
	s := startSite(t, 1, small)
	r := &renumbering{site: s, home: s.vm("a").Host, address: s.lanAddress(50)}
	r.namespaces = []string{metalv1.VMNamespace(s.vm("a").ID), metalv1.VolumeNamespace(s.volume("data").ID)}
	s.keepWriting()
	s.renumber(r.home, "", r.address)
	r.clients = s.awaitLocks(r.address, r.namespaces)
	return r
}

// awaitRecovery waits until the guest writes from another address, and requires that its last daemons were evicted.
func (r *renumbering) awaitRecovery(address string) {
	r.Helper()
	began, former := time.Now(), r.clients
	r.address = address
	r.clients = r.awaitLocks(address, r.namespaces)
	r.Logf("the disks were locked from %s after %s", address, time.Since(began).Round(time.Second))
	r.requireEvicted(former)
	r.waitRecovered("vm/a volume/data")
	if vm := r.vm("a"); vm.Host != r.home || vm.Failover != nil {
		r.Errorf("the VM has moved: %+v", vm)
	}
}

func (r *renumbering) countOutages() int {
	log, err := os.ReadFile(filepath.Join(r.dir, "data/hosts", r.home+".log"))
	r.must(err)
	return strings.Count(string(log), "a shared disk is unavailable")
}

func TestStorageAddressVanishesUnderGuest(t *testing.T) {
	r := startRenumbering(t)
	w, boot := r.startWorkload("a", "data"), r.get("a", "/boot-id")

	t.Log("the address passes to another host")
	r.renumber(r.home, r.address, r.lanAddress(51))
	r.renumber(otherHost(r.home), "", r.address)
	r.awaitRecovery(r.lanAddress(51))
	w.AwaitWrite()

	t.Log("the address changes while the server is down")
	r.server.Kill()
	outages := r.countOutages()
	r.renumber(r.home, r.address, r.lanAddress(52))
	wait.Until(t, "the host notices that the guest is waiting", func() (int, bool) {
		count := r.countOutages()
		return count, count > outages
	})
	r.startServer()
	r.awaitRecovery(r.lanAddress(52))
	w.AwaitWrite()

	t.Log("the address changes during a live migration")
	r.startSlowMigration()
	r.renumber(r.home, r.address, r.lanAddress(53))
	w.AwaitWrite()
	r.requireEvicted(r.clients)

	w.Finish(workload.Limits{})
	if r.get("a", "/boot-id") != boot {
		t.Error("the guest rebooted")
	}
}

func TestStorageAddressVanishesWithPower(t *testing.T) {
	r := startRenumbering(t)
	r.freehold("set vm a --failover=false")
	w := r.startWorkload("a", "data")

	// The host comes back with only the address at which the server reaches it.
	r.powerOff(r.home)
	r.powerOn(r.home)
	w.AwaitWrite()
	r.awaitRecovery(r.host(r.home).Registration.Address.String())
	w.Finish(workload.Limits{})

	t.Log("the VM is deleted while the host is off, and its volume goes to another host")
	r.keepWriting()
	r.renumber(r.home, "", r.lanAddress(51))
	clients := r.awaitLocks(r.lanAddress(51), r.namespaces)
	records := r.records("a", "data")
	r.powerOff(r.home)
	r.freehold("delete vm a --yes --wait=false")
	r.powerOn(r.home)
	wait.Within(t, 3*time.Minute, "the VM is gone", func() ([]atlasv1.VirtualMachine, bool) {
		vms, err := client.VirtualMachines(r.client).List(t.Context(), client.ListOptions{})
		r.must(err)
		return vms.Items, len(vms.Items) == 0
	})
	r.createOn(otherHost(r.home), "b", "--volume data")
	r.guestVolume(http.MethodPut, "b", "data")
	r.checkRecords("b", "data", records)
	r.requireEvicted(clients[1:])
}
