package talosim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
)

// member is an etcd cluster member.
type member struct {
	ID        uint64 `json:"id"`
	Name      string `json:"name"`
	PeerURL   string `json:"peerURL"`
	ClientURL string `json:"clientURL"`
	Learner   bool   `json:"learner,omitempty"`
	// Seq orders members by when they joined: a new member's Seq is above that of all current members.
	Seq int `json:"seq,omitempty"`
}

// Errors that reach clients use the exact text of etcd or Talos.
var (
	errNotEnoughStarted = errors.New("etcdserver: re-configuration failed due to not enough started members")
	errTooManyLearners  = errors.New("etcdserver: too many learner members in cluster")
	errMemberNotFound   = errors.New("etcdserver: member not found")
	errNoQuorum         = errors.New("context deadline exceeded")
	errDataNotEmpty     = errors.New("etcd data directory is not empty")
	errNotBootstrapped  = errors.New("etcd is not bootstrapped")
)

// hasQuorum reports whether a majority of the cluster's voting members is up.
func (c *cluster) hasQuorum(views []view) bool {
	return majorityUp(c.memberList(), views)
}

// majorityUp reports whether more than half of the voters in members are up.
func majorityUp(members []member, views []view) bool {
	all := voters(members)
	alive := 0
	for _, m := range all {
		if memberUp(views, m.ID) {
			alive++
		}
	}
	return alive*2 > len(all)
}

func voters(members []member) []member {
	return slices.DeleteFunc(slices.Clone(members), func(m member) bool { return m.Learner })
}

// quorumDependsOn reports whether a cluster with several voters would lose quorum if member id
// stopped.
func (c *cluster) quorumDependsOn(id uint64) bool {
	members := c.memberList()
	views := c.views()
	without := slices.DeleteFunc(slices.Clone(views), func(v view) bool { return v.etcd == id })
	return len(voters(members)) > 1 && majorityUp(members, views) && !majorityUp(members, without)
}

func memberUp(views []view, id uint64) bool {
	return slices.ContainsFunc(views, func(v view) bool { return v.online && v.etcd == id })
}

// leader returns the lowest ID among the running voters, or 0 without quorum.
func (c *cluster) leader(views []view) uint64 {
	members := c.memberList()
	if !majorityUp(members, views) {
		return 0
	}
	var id uint64
	for _, m := range voters(members) {
		if memberUp(views, m.ID) && (id == 0 || m.ID < id) {
			id = m.ID
		}
	}
	return id
}

func (c *cluster) memberList() []member {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.members)
}

func (c *cluster) member(id uint64) (member, bool) {
	for _, m := range c.memberList() {
		if m.ID == id {
			return m, true
		}
	}
	return member{}, false
}

func newMember(v view, learner bool) member {
	return member{
		ID:        rand.Uint64() | 1<<63, // never 0, which means "no member"
		Name:      v.hostname,
		PeerURL:   fmt.Sprintf("https://%s:2380", v.addr),
		ClientURL: fmt.Sprintf("https://%s:2379", v.addr),
		Learner:   learner,
	}
}

// bootstrap creates the first member and returns its ID.
func (c *cluster) bootstrap(v view) (uint64, error) {
	c.mu.Lock()
	if len(c.members) > 0 {
		c.mu.Unlock()
		return 0, errDataNotEmpty
	}
	m := newMember(v, false)
	c.members = []member{m}
	c.mu.Unlock()
	c.kube.Reset()
	return m.ID, nil
}

// prepareJoin returns the members that remain when the named machine joins with an empty data
// directory, replacing any member of the same name. It fails if the machine cannot join yet.
func prepareJoin(members []member, views []view, name string) ([]member, error) {
	remaining := slices.DeleteFunc(slices.Clone(members), func(m member) bool { return m.Name == name })
	switch {
	case len(members) == 0:
		return nil, errNotBootstrapped
	case !majorityUp(members, views):
		return nil, errNoQuorum
	case len(voters(remaining)) < len(remaining):
		return nil, errTooManyLearners
	}
	return remaining, nil
}

// canJoin reports whether the named machine can join now.
func (c *cluster) canJoin(name string) bool {
	_, err := prepareJoin(c.memberList(), c.views(), name)
	return err == nil
}

// join adds a learner.
func (c *cluster) join(v view) (uint64, error) {
	views := c.views()
	c.mu.Lock()
	defer c.mu.Unlock()
	remaining, err := prepareJoin(c.members, views, v.hostname)
	if err != nil {
		return 0, err
	}
	m := newMember(v, true)
	m.Seq = c.members[len(c.members)-1].Seq + 1
	c.members = append(remaining, m)
	return m.ID, nil
}

// promote makes a learner a voter.
func (c *cluster) promote(id uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.members {
		if c.members[i].ID == id {
			c.members[i].Learner = false
		}
	}
}

// remove removes a member, unless the remaining members would not have quorum.
func (c *cluster) remove(id uint64) error {
	views := c.views()
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.IndexFunc(c.members, func(m member) bool { return m.ID == id })
	if i < 0 {
		return errMemberNotFound
	}
	if !majorityUp(c.members, views) {
		return errNoQuorum
	}
	rest := slices.Delete(slices.Clone(c.members), i, i+1)
	if !majorityUp(rest, views) {
		return errNotEnoughStarted
	}
	c.members = rest
	return nil
}

// discardIfOrphaned deletes the cluster's data if no member's data directory exists anymore.
func (c *cluster) discardIfOrphaned() {
	if c.sim.networked {
		return // This process cannot see the disks of the other machines.
	}
	held := map[uint64]bool{}
	for _, m := range c.sim.Machines() {
		held[m.etcdMemberID()] = true
	}
	c.mu.Lock()
	orphaned := len(c.members) > 0
	for _, m := range c.members {
		orphaned = orphaned && !held[m.ID]
	}
	if orphaned {
		c.members = nil
	}
	c.mu.Unlock()
	if orphaned {
		c.kube.Reset()
	}
	c.save()
	c.notify.broadcast()
}

// etcdService waits to be bootstrapped or to join a cluster, then runs the member and reports its
// health.
func (s *session) etcdService() {
	c := s.cluster
	s.setService("etcd", statePreparing, "Running pre state")
	logged := false
	for {
		changed := c.notify.wait()
		if s.isStopping() {
			return
		}
		s.bootstrapEtcd()
		id := s.m.etcdMemberID()
		if _, corrupt := s.m.fault(CorruptEtcd); corrupt {
			s.stopEtcd(stateFailed, "Failed to run: etcdserver: walpb: crc mismatch")
		} else if s.hasLeftEtcd() {
			s.stopEtcd(stateFinished, "Service finished successfully")
		} else if id == 0 {
			if c.canJoin(s.nodename()) {
				if !sleep(s.ctx, s.m.sim.timing.Etcd) {
					return
				}
				s.joinEtcd()
				continue
			}
			if !logged {
				logged = true
				s.logf("etcd", "etcd is waiting to join the cluster, if this node is the first node in the cluster, please run `talosctl bootstrap` against one of the following IPs: [%s]", s.m.Address())
			}
		} else if m, ok := c.member(id); !ok {
			s.stopEtcd(stateFailed, "Failed to run: the member has been permanently removed from the cluster")
		} else if !s.runEtcd(m) {
			return
		}
		if !await(s.ctx, changed) {
			return
		}
	}
}

// bootstrapEtcd creates the first member if that was requested in this boot and the etcd image can
// be pulled.
func (s *session) bootstrapEtcd() {
	s.m.mu.Lock()
	_, noImage := s.m.faults[UnknownImage]
	start := s.bootstrapRequested && !noImage
	create := s.cluster.bootstrap
	if s.recoverRequested {
		create = s.recoverEtcd
	}
	if start {
		s.bootstrapRequested = false
	}
	s.m.mu.Unlock()
	v, ok := s.m.view()
	if !start || !ok {
		return
	}
	id, err := create(v)
	if err != nil {
		s.logf("etcd", "error bootstrapping: %s", err)
		return
	}
	s.m.setEtcdMemberID(id)
	s.cluster.save()
	s.m.changed()
}

func (s *session) joinEtcd() {
	s.etcdMu.Lock()
	defer s.etcdMu.Unlock()
	if s.isStopping() || s.hasLeftEtcd() {
		return
	}
	v, ok := s.m.view()
	if !ok {
		return
	}
	id, err := s.cluster.join(v)
	if err != nil {
		s.logf("etcd", "error adding member: %s", err)
		return
	}
	s.m.setEtcdMemberID(id)
	s.cluster.save()
	s.cluster.notify.broadcast()
}

// runEtcd starts member m unless it is running. It then promotes a learner, or updates the health of
// a voter and, with quorum, starts the API server. It returns false if the machine stops while the
// learner waits for its promotion.
func (s *session) runEtcd(m member) bool {
	s.m.mu.Lock()
	running := s.etcd == m.ID
	if !s.stopping {
		s.etcd = m.ID
	}
	s.m.mu.Unlock()
	if !running {
		s.setService("etcd", stateRunning, "Started task etcd (PID 2210) for container etcd")
		s.cluster.notify.broadcast()
		s.putEtcdMember(m.ID)
	}
	if m.Learner {
		if !sleep(s.ctx, s.m.sim.timing.Etcd) || s.isStopping() {
			return false
		}
		s.cluster.promote(m.ID)
		s.cluster.save()
		s.cluster.notify.broadcast()
		return true
	}
	if s.cluster.hasQuorum(s.cluster.views()) {
		s.setHealth("etcd", true, "Health check successful")
		s.startAPIServer()
	} else {
		s.setHealth("etcd", false, "context deadline exceeded")
	}
	return true
}

func (s *session) stopEtcd(state, msg string) {
	s.m.mu.Lock()
	wasRunning := s.etcd != 0
	s.etcd = 0
	s.m.mu.Unlock()
	s.setService("etcd", state, msg)
	if wasRunning {
		s.cluster.notify.broadcast()
	}
}

// leaveEtcd removes this machine's member and clears its data directory.
func (s *session) leaveEtcd() error {
	s.etcdMu.Lock()
	defer s.etcdMu.Unlock()
	id := s.m.etcdMemberID()
	if id == 0 {
		return nil
	}
	if err := s.cluster.remove(id); err != nil && !errors.Is(err, errMemberNotFound) {
		return fmt.Errorf("failed to remove member %d: %w", id, err)
	}
	// Do not rejoin until the next boot or service restart.
	s.m.mu.Lock()
	s.etcdLeft = true
	s.m.mu.Unlock()
	s.stopEtcd(stateFinished, "Service finished successfully")
	s.m.setEtcdMemberID(0)
	s.cluster.save()
	s.cluster.notify.broadcast()
	return nil
}

func (s *session) isStopping() bool {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return s.stopping || s.ended
}

func (s *session) hasLeftEtcd() bool {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return s.etcdLeft
}
