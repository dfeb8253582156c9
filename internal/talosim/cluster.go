package talosim

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/config"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// clusterRecord is the persisted state of a cluster: its etcd members and Kubernetes objects.
type clusterRecord struct {
	ID      string          `json:"id"`
	Members []member        `json:"members,omitempty"`
	Seen    []uint64        `json:"seen,omitempty"`
	Objects json.RawMessage `json:"objects,omitempty"`
}

// cluster is the state shared by machines with the same cluster ID. It represents the data that etcd
// replicates, which survives as long as any member's disk does.
type cluster struct {
	sim  *Sim
	id   string
	kube *kubeapi.Store
	// notify signals any change to the membership, a machine or a Kubernetes object.
	notify notifier
	peers  peers
	// kubeletIssuers holds the CA of each kubelet's certificate. Only run uses it.
	kubeletIssuers map[string][]byte

	mu      sync.Mutex
	members []member
	seen    []uint64             // the IDs of all present and former members; see membership
	pending map[string]time.Time // when each delayed Node transition is due; see reconcileNodes
	saveMu  sync.Mutex
}

// clusterID returns a fingerprint of the cluster's ID or, if cfg has none, of its OS CA.
func clusterID(cfg config.Provider) string {
	sum := sha256.Sum256([]byte(cmp.Or(cfg.Cluster().ID(), string(cfg.Machine().Security().IssuingCA().Crt))))
	return hex.EncodeToString(sum[:12])
}

func newCluster(s *Sim, r *clusterRecord) *cluster {
	c := &cluster{sim: s, id: r.ID, members: r.Members, seen: r.Seen, pending: map[string]time.Time{}}
	c.kubeletIssuers = map[string][]byte{}
	c.peers.byAddr = map[netip.Addr]remote{}
	c.kube = kubeapi.NewStore(r.Objects, c.notify.broadcast)
	s.wg.Go(func() { c.run(s.ctx) })
	return c
}

// save persists the cluster, or deletes its file if it has no members. c.mu must not be held.
func (c *cluster) save() {
	c.saveMu.Lock()
	defer c.saveMu.Unlock()
	r := &clusterRecord{ID: c.id}
	r.Members, r.Seen = c.membership()
	var err error
	if len(r.Members) == 0 {
		err = c.sim.dir.remove(clustersDir, c.id)
	} else {
		r.Objects = c.kube.Snapshot()
		err = c.sim.dir.save(clustersDir, c.id, r)
	}
	if err != nil {
		c.sim.log.Error("failed to save simulated cluster", "cluster", c.id, "error", err)
	}
}

// views returns a snapshot of each booted machine in the cluster.
func (c *cluster) views() []view {
	var list []view
	for _, m := range c.sim.Machines() {
		if v, ok := m.view(); ok && v.cluster == c {
			list = append(list, v)
		}
	}
	return append(list, c.peers.views(c)...)
}

// run reconciles Nodes and persists changes until ctx is canceled.
func (c *cluster) run(ctx context.Context) {
	defer c.save()
	var saved uint64
	for {
		changed := c.notify.wait()
		if !c.sim.networked {
			c.electVIPs()
		}
		next := c.reconcileNodes(time.Now())
		if rev := c.kube.Revision(); rev != saved {
			saved = rev
			c.save()
		}
		select {
		case <-changed:
		case <-timerAt(next):
		case <-ctx.Done():
		}
		if !sleep(ctx, c.sim.timing.debounce()) {
			return
		}
	}
}

// serving reports whether etcd has quorum and an API server is reachable.
func (c *cluster) serving(views []view) bool {
	return c.hasQuorum(views) && slices.ContainsFunc(views, func(v view) bool { return v.online && v.apiserverImage != "" })
}

// Kubernetes returns the objects of the machine's cluster, or nil unless it has booted into one.
func (m *Machine) Kubernetes() *kubeapi.Store {
	if v, ok := m.view(); ok && v.cluster != nil {
		return v.cluster.kube
	}
	return nil
}
