package server_test

import (
	"net/http"
	"net/netip"
	"path/filepath"
	"slices"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// rotatedRegion is a server with the simulated hosts h1 and h2, in virtual time.
type rotatedRegion struct {
	*atlastest.Region
	t       *testing.T
	storage server.Storage
	server  *servertest.Server
}

func withRotatedRegion(t *testing.T, test func(*rotatedRegion)) {
	bubble.Test(t, func(t *testing.T) {
		r := &rotatedRegion{Region: atlastest.NewRegionIn(t, nil), t: t, storage: server.Storage{Data: server.DataDir(t.TempDir())}}
		r.start()
		r.addHost("h1")
		r.addHost("h2")
		test(r)
	})
}

func (r *rotatedRegion) start() {
	r.server = servertest.NewInMemory(r.t, func(c *server.Config) {
		c.Data = r.storage.Data
		c.Hooks.Connect = r.Connect
	})
	r.Store = r.server.Store
	r.settle()
}

// settle outlasts a poll of the hosts.
func (r *rotatedRegion) settle() { <-time.After(6 * time.Second) }

func (r *rotatedRegion) addHost(name string) {
	r.AddHost(name, atlastest.Capacity(8192))
	r.settle()
}

func (r *rotatedRegion) rotate() {
	r.server.Stop()
	check(r.t, server.RotateRootKey(r.t.Context(), server.Rotation{Storage: r.storage}))
}

// backUp returns a function that stops the server and replaces its data with the backup.
func (r *rotatedRegion) backUp() (restore func()) {
	file := filepath.Join(r.t.TempDir(), "backup")
	_, err := server.Backup(r.t.Context(), r.storage, file, "", "test")
	check(r.t, err)
	return func() {
		r.server.Stop()
		r.storage.Data = server.DataDir(r.t.TempDir())
		_, err := server.Restore(r.t.Context(), r.storage, file, "")
		check(r.t, err)
	}
}

func (r *rotatedRegion) wantPeers(host string, want ...string) {
	r.t.Helper()
	var got []string
	for _, p := range r.Host(host).LastSync().WireGuardPeers {
		got = append(got, p.Node)
	}
	if !slices.Equal(got, want) {
		r.t.Errorf("%s has the peers %v, want %v", host, got, want)
	}
}

// wantDifferences checks the name and type of each difference.
func (r *rotatedRegion) wantDifferences(want ...string) {
	r.t.Helper()
	var got []string
	for _, d := range atlastest.List(r.Region, differences.Type) {
		got = append(got, d.Name+" "+string(d.Status.Type))
	}
	if !slices.Equal(got, want) {
		r.t.Errorf("got the differences %q, want %q", got, want)
	}
}

// forge makes h1 claim that h2 was removed, and that a load balancer was created.
func (r *rotatedRegion) forge(root *secrets.Root) {
	type object = map[string]any
	sign := func(use string, value object) string {
		record, err := atlas.RecordKeys{Current: root.Key(use)}.Encode(value)
		check(r.t, err)
		return record
	}
	lb := metalv1.LoadBalancer{ID: "forged", Address: netip.MustParseAddr("192.0.2.100"), MeshIPv4: netip.MustParseAddr("10.64.0.9")}
	lb.Record = sign("freehold atlas load balancer key", object{
		"name": "forged", "uid": lb.ID, "spec": object{"address": lb.Address, "network": "default"},
	})
	_, err := r.Host("h1").Client().Sync(r.t.Context(), metalv1.Sync{
		Record:         sign("freehold atlas roster key", object{"removed": object{"h2": time.Now()}}),
		LoadBalancers:  []metalv1.LoadBalancer{lb},
		WireGuardPeers: r.Host("h1").LastSync().WireGuardPeers,
	})
	check(r.t, err)
}

func TestRetiredRootKeyCannotForgeRecords(t *testing.T) {
	withRotatedRegion(t, func(r *rotatedRegion) {
		old := readRootKey(r.t, r.storage.Data.Join("root.key"))
		r.rotate()
		r.forge(old)
		r.start()
		r.wantPeers("h1", "h2")
		r.wantPeers("h2", "h1")
		r.wantDifferences("host-h2 Missing", "loadbalancer-forged Unknown")
		if atlastest.Get(r.Region, atlas.LoadBalancers, "forged") != nil {
			r.t.Error("the old key has created a load balancer")
		}

		// The same records take effect with the current key.
		r.server.Stop()
		r.forge(readRootKey(r.t, r.storage.Data.Join("root.key")))
		r.start()
		r.wantPeers("h2")
		if atlastest.Get(r.Region, atlas.LoadBalancers, "forged") == nil {
			r.t.Error("the current key has not created a load balancer")
		}
	})
}

func TestHostIsOfflineDuringRotation(t *testing.T) {
	withRotatedRegion(t, func(r *rotatedRegion) {
		r.addHost("h3")
		r.Host("h1").SetDown(true)
		r.server.RawClient(r.t, r.server.Token).Do(http.MethodDelete, "/api/v1/hosts/h3", nil).Want(http.StatusOK)
		r.rotate()
		r.start()
		r.wantPeers("h1", "h2", "h3")
		r.Host("h1").SetDown(false)
		r.settle()
		r.wantPeers("h1", "h2")
		r.wantDifferences()
	})
}

func TestBackupFromBeforeRotationVerifiesLaterRecords(t *testing.T) {
	withRotatedRegion(t, func(r *rotatedRegion) {
		restore := r.backUp()
		r.rotate()
		r.start()
		r.server.RawClient(r.t, r.server.Token).Do(http.MethodDelete, "/api/v1/hosts/h2", nil).Want(http.StatusOK)
		r.settle()
		restore()
		r.start()
		r.wantPeers("h1")
		r.wantDifferences("host-h2 Missing")
	})
}

func TestRestoredServerWithNewKeyKeepsRemovedHostOut(t *testing.T) {
	withRotatedRegion(t, func(r *rotatedRegion) {
		restore := r.backUp()
		r.server.RawClient(r.t, r.server.Token).Do(http.MethodDelete, "/api/v1/hosts/h2", nil).Want(http.StatusOK)
		r.settle()
		restore()
		r.rotate()
		r.start()
		r.wantPeers("h1")
		r.wantPeers("h2")
		r.wantDifferences("host-h2 Missing")
	})
}

func TestRestoredServerWithNewKeyKeepsUnknownHosts(t *testing.T) {
	withRotatedRegion(t, func(r *rotatedRegion) {
		restore := r.backUp()
		r.addHost("h3")
		restore()
		r.rotate()
		r.start()
		r.wantPeers("h1", "h2", "h3")
		r.wantPeers("h3", "h1", "h2")
		r.wantDifferences("host-h3 Unknown")
	})
}
