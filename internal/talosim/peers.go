package talosim

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// peerTimeout is how long a machine in another process counts as running after its last message.
const peerTimeout = 15 * time.Second

// message is what networked machines send each other, as both request and response.
type message struct {
	// Seq orders the messages of one boot.
	Seq      uint64
	Machine  peerState
	Position kubeapi.Position
	// Members and Seen replicate the etcd membership; see [mergeMembers].
	Members []member
	Seen    []uint64
	// HasConfig is the version of the recipient's config that the sender has.
	HasConfig string
	// Config and Objects are sent only if the recipient's are out of date.
	Config  []byte          `json:",omitempty"`
	Objects json.RawMessage `json:",omitempty"`
}

// peerState is the part of a [view] that is sent to other processes.
type peerState struct {
	Spec                                MachineSpec
	BootID, ConfigVersion               string
	Hostname, NodeID, Version           string
	KubeletImage, APIServerImage        string
	Stage                               runtime.MachineStage
	Etcd                                uint64
	Trustd, APIDHealthy, KubeletHealthy bool
}

// remote is a machine in another process.
type remote struct {
	last          message
	lastSeen      time.Time
	config        config.Provider // nil until it has been received
	configVersion string
}

// peers holds the machines of a cluster that run in other processes.
type peers struct {
	mu     sync.Mutex
	seq    uint64
	byAddr map[netip.Addr]remote
}

func (p *peers) get(addr netip.Addr) remote {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byAddr[addr]
}

// forget removes the peers that match, and reports whether there were any.
func (p *peers) forget(match func(netip.Addr, remote) bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	before := len(p.byAddr)
	maps.DeleteFunc(p.byAddr, match)
	return len(p.byAddr) < before
}

// views returns the peers as members of c. Their machines and sessions are inert copies.
func (p *peers) views(c *cluster) (list []view) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for addr, r := range p.byAddr {
		if r.config == nil {
			continue
		}
		state := r.last.Machine
		m := &Machine{rec: &record{MachineSpec: state.Spec}}
		v := view{
			m: m, cluster: c, addr: addr, hostname: state.Hostname, nodeID: state.NodeID, role: r.config.Machine().Type(),
			version: state.Version, online: true, etcd: state.Etcd, stage: state.Stage,
			kubeletImage: state.KubeletImage, apiserverImage: state.APIServerImage,
			session: &session{m: m, cfg: r.config, bootID: state.BootID, stage: state.Stage, services: []*service{
				{id: "apid", state: stateRunning, healthy: state.APIDHealthy},
				{id: "kubelet", state: stateRunning, healthy: state.KubeletHealthy},
			}},
		}
		if state.Trustd {
			v.trustd = r.config.Machine().Security()
		}
		list = append(list, v)
	}
	slices.SortFunc(list, func(a, b view) int { return a.addr.Compare(b.addr) })
	return list
}

// messageFor returns this machine's message to the one at addr.
func (s *session) messageFor(addr netip.Addr) (message, error) {
	c := s.cluster
	c.peers.mu.Lock()
	c.peers.seq++
	out := message{Seq: c.peers.seq}
	to := c.peers.byAddr[addr]
	c.peers.mu.Unlock()
	out.HasConfig = to.configVersion
	out.Position = c.kube.Position()
	out.Members, out.Seen = c.membership()
	v, _ := s.m.view()
	cfg, rev := s.config()
	s.m.mu.Lock()
	spec := s.m.rec.MachineSpec
	s.m.mu.Unlock()
	spec.UserData = ""
	out.Machine = peerState{
		Spec: spec, BootID: s.bootID, ConfigVersion: fmt.Sprint(s.bootID, "/", rev),
		Hostname: v.hostname, NodeID: v.nodeID, Version: v.version, KubeletImage: v.kubeletImage, APIServerImage: v.apiserverImage,
		Stage: v.stage, Etcd: v.etcd, Trustd: v.trustd != nil,
		APIDHealthy: s.serviceHealthy("apid") == nil, KubeletHealthy: s.serviceHealthy("kubelet") == nil,
	}
	if out.Position.After(to.last.Position) {
		out.Objects = c.kube.Snapshot()
	}
	var err error
	if to.last.HasConfig != out.Machine.ConfigVersion {
		out.Config, err = cfg.Bytes()
	}
	return out, err
}

// receive records a message. It copies the sender's data before counting the sender toward quorum,
// so that a machine that rejoins never serves stale data.
func (c *cluster) receive(in message) (err error) {
	addr := in.Machine.Spec.Address
	next := c.peers.get(addr)
	if in.Config != nil && next.configVersion != in.Machine.ConfigVersion {
		if next.config, err = configloader.NewFromBytes(in.Config); err != nil {
			return fmt.Errorf("parse the config of peer %s: %w", addr, err)
		}
		next.configVersion = in.Machine.ConfigVersion
	}
	if in.Objects != nil && in.Position.After(c.kube.Position()) {
		c.kube.Replicate(in.Objects)
	}
	c.membership() // Update c.seen.
	c.mu.Lock()
	merged := mergeMembers(c.members, c.seen, in.Members, in.Seen)
	changed := !slices.Equal(merged, c.members)
	c.members = merged
	c.seen = union(c.seen, in.Seen)
	c.mu.Unlock()
	if changed {
		c.save()
	}

	in.Config = nil
	in.Objects = nil
	next.last = in
	next.lastSeen = time.Now()
	c.peers.mu.Lock()
	old := c.peers.byAddr[addr]
	rebooted := old.last.Machine.BootID != in.Machine.BootID
	if rebooted || old.last.Seq < in.Seq {
		changed = changed || old.configVersion != next.configVersion || !reflect.DeepEqual(old.last.Machine, in.Machine)
		c.peers.byAddr[addr] = next
	}
	c.peers.mu.Unlock()
	if changed {
		c.notify.broadcast()
	}
	return nil
}

// membership returns the members, and the IDs of all present and former ones. As a side effect, it
// adds the present members to c.seen.
func (c *cluster) membership() ([]member, []uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.members {
		c.seen = union(c.seen, []uint64{m.ID})
	}
	return slices.Clone(c.members), c.seen
}

func union(a, b []uint64) []uint64 {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(a, b))))
}

// mergeMembers combines two member lists, oldest member first. A member that one side has seen but
// does not list has been removed. Neither a removal nor a promotion is ever undone, so all machines
// converge, whatever the order of their messages.
func mergeMembers(ours []member, weSaw []uint64, theirs []member, theySaw []uint64) (merged []member) {
	for _, m := range ours {
		if i := slices.IndexFunc(theirs, func(t member) bool { return t.ID == m.ID }); i >= 0 {
			m.Learner = m.Learner && theirs[i].Learner
		} else if slices.Contains(theySaw, m.ID) {
			continue
		}
		merged = append(merged, m)
	}
	for _, m := range theirs {
		if !slices.Contains(weSaw, m.ID) {
			merged = append(merged, m)
		}
	}
	slices.SortFunc(merged, func(a, b member) int { return cmp.Or(cmp.Compare(a.Seq, b.Seq), cmp.Compare(a.ID, b.ID)) })
	return merged
}

// runsControllers reports whether this process maintains the Nodes and pods. Among networked
// machines, the oldest running voter does.
func (c *cluster) runsControllers(views []view) bool {
	if !c.sim.networked {
		return true
	}
	for _, m := range voters(c.memberList()) {
		if i := slices.IndexFunc(views, func(v view) bool { return v.online && v.etcd == m.ID }); i >= 0 {
			return views[i].m.sim == c.sim
		}
	}
	return false
}
