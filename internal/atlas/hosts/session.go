package hosts

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
)

const (
	// pollInterval is how often a host is asked for its status.
	pollInterval   = 5 * time.Second
	requestTimeout = 10 * time.Second
	// gracePeriod is how long a host may fail before it is marked as not Ready. It is longer than a
	// restart of metald. During that period, the host is tried every retryInterval.
	gracePeriod, retryInterval = 20 * time.Second, 500 * time.Millisecond
	// coalesceDelay is the least time for which a sync that is not urgent waits for further changes.
	coalesceDelay = 50 * time.Millisecond
	// An unchanged configuration is sent again after one to two times resendInterval, in case it was
	// replaced by hand.
	resendInterval = 5 * time.Minute
)

// session is the state of the exchange with one host. It belongs to one goroutine.
type session struct {
	*Syncer
	name      string
	startedAt time.Time
	// host is the latest version that the session has seen.
	host *atlas.Host
	// failingSince is zero if the last exchange succeeded.
	failingSince time.Time
	resendAt     time.Time
	// cost is the size of the last sync. See syncRate.
	cost int
	// heard is set once the host's configuration has been read, which must precede replacing it.
	heard bool
	// fence is replaced whenever heard is not set, so that a sync that failed cannot undo a later one.
	fence string
	// unverifiedRecord is the record that the host had, unless it was verified or has been replaced.
	unverifiedRecord string
	// removed is set while the host stays out of the mesh, because it was removed after the database was backed up.
	removed bool
	// recordFailed keeps a lasting store error from being logged every time.
	recordFailed bool
	// promptedAt is when the host was last asked to renew its certificate, and promptedFor the stage of the CA then.
	promptedAt  time.Time
	promptedFor string
}

// serve syncs a member, starting after delay, until it is removed or ctx is done.
func (s *Syncer) serve(ctx context.Context, name string, delay time.Duration) {
	s.table.mu.Lock()
	wake := s.table.members[name].wake
	s.table.mu.Unlock()
	poll := time.NewTimer(delay)
	defer poll.Stop()
	select {
	case <-ctx.Done():
	case <-poll.C:
	}
	x := &session{Syncer: s, name: name, startedAt: time.Now()}
	// admission fires when the rate limit admits a sync.
	var admission <-chan time.Time
	for polled, admitted := false, false; ctx.Err() == nil; {
		host, u := s.table.peek(name, upToDate)
		if host == nil {
			x.clearConfig(ctx)
			if s.table.forget(name) {
				return
			}
			continue
		}
		joined := !sameJoin(x.host, host)
		x.host = host
		if joined {
			x.failingSince = time.Time{}
			x.heard = false
		}
		// A failing host is tried only when it is polled.
		healthy := x.failingSince.IsZero()
		send := joined || u == urgent || (admitted && u == outdated)
		switch {
		case polled || (send && healthy):
			poll.Reset(x.exchange(ctx, send || !healthy))
			polled, admitted = false, false
			continue
		case u == outdated && healthy && admission == nil:
			cost := min(x.cost, syncRate) // the limiter refuses more than its burst
			reservation := s.limiter.ReserveN(time.Now(), cost)
			admission = time.After(max(coalesceDelay, reservation.Delay()))
		}
		admitted = false
		select {
		case <-ctx.Done():
		case <-wake:
		case <-poll.C:
			polled = true
		case <-admission:
			admitted, admission = true, nil
		}
	}
}

// exchange gets and records the host's status, sends its configuration if send is set, and returns
// the time until the next poll.
func (x *session) exchange(ctx context.Context, send bool) time.Duration {
	started := time.Now()
	report, unknown, err := x.call(ctx, send)
	switch {
	case ctx.Err() != nil:
	case err == nil:
		x.failingSince = time.Time{}
		if x.removed {
			message := "the host was removed after the database was backed up; " + differences.Hint(atlas.HostReference(x.name))
			report.Faults = append(report.Faults, metalv1.Fault{Message: message})
		}
		if atlas.MayHaveStaleVMs(x.host) {
			report.VirtualMachines, report.Volumes = nil, nil
			unknown = x.host.Status.UnknownVMs
		}
		if hasDroppedCA(x.host.Status.Credentials, report.Credentials) {
			x.resendAt = time.Time{} // the holder of that CA may have replaced the host's peers and keys
		}
		x.table.observeLinks(x.host, report, time.Now())
		x.record(ctx, unknown, reported(report, x.meshCondition(report)))
		x.table.observe(x.name, report.VirtualMachines)
		if _, before := x.reporting.Swap(x.name, true); !before {
			x.wake(x.name)
		}
		if !x.Informed() && x.table.heardFromAll() {
			x.informed.Store(true)
		}
		if x.config.Balancers != nil {
			x.config.Balancers.Observe(x.name, report.LoadBalancers)
		}
		if x.config.ObserveVolumes != nil {
			x.config.ObserveVolumes(x.name, report.Volumes)
		}
		if x.config.Observe != nil {
			x.config.Observe(x.name, report.VirtualMachines)
		}
		if time.Now().After(x.resendAt) {
			x.table.peek(x.name, outdated) // called only to raise the urgency
		}
		if x.promptRenewal(ctx, report.Credentials) {
			return retryInterval
		}
	default:
		x.heard = false
		x.promptedFor = ""
		if x.failingSince.IsZero() {
			x.failingSince = started
		}
		if time.Since(x.failingSince) < gracePeriod {
			return retryInterval
		}
		x.record(ctx, x.host.Status.UnknownVMs, failed(err))
	}
	return pollInterval
}

// call returns the host's report and those of its VMs that seem to be unknown. If send is set, it also
// sends the host its configuration.
func (x *session) call(ctx context.Context, send bool) (report *metalv1.HostReport, unknown []atlasv1.UnknownVM, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if !x.heard {
		x.fence = metal.NewFence()
	}
	client := x.config.Connect(x.host).WithFence(x.fence)
	// The configuration can be large, so check that a failing host responds before building it.
	if !send || !x.heard {
		report, err = client.Report(ctx)
	}
	if !x.heard && err == nil {
		err = x.learn(ctx, client, report)
	}
	if send && err == nil {
		report, err = x.send(ctx, client)
	}
	if err != nil {
		return nil, nil, err
	}
	// A reported VM without a reservation is not always unknown. If it was deleted or moved since the
	// report, ListVMs no longer returns it. If it is new, record finds its reservation in the store.
	ids := x.table.unreserved(x.name, report.VirtualMachines)
	recorded := x.host.Status.UnknownVMs
	alreadyRecorded := slices.EqualFunc(ids, recorded, func(id string, vm atlasv1.UnknownVM) bool { return id == vm.ID })
	if len(ids) == 0 || (alreadyRecorded && !send) {
		return report, recorded[:len(ids)], nil // either none or all of recorded
	}
	vms, err := client.ListVMs(ctx)
	return report, describe(vms, ids), err
}

// hear reads the configuration of the named host.
func (s *Syncer) hear(ctx context.Context, name string, client *metal.Client) (*testimony, error) {
	region, err := client.Region(ctx)
	if err != nil {
		return nil, err
	}
	// No server has configured a peer whose name is not valid for a host.
	peers := slices.DeleteFunc(region.WireGuardPeers, func(p metalv1.Peer) bool { return len(hostInfo.CheckName(p.Node)) > 0 })
	t := &testimony{host: name, roster: &roster{}, peers: peers, zones: region.NameZones, balancers: region.LoadBalancers}
	if !s.config.RosterKeys.Decode(region.Record, t.roster) {
		t.roster = &roster{}
		t.unverified = decodeUnverifiedRoster(region.Record, time.Now().UTC())
		t.unverifiedRecord = region.Record
	}
	return t, nil
}

// learn preserves the parts of the host's configuration that the database lacks.
func (x *session) learn(ctx context.Context, client *metal.Client, report *metalv1.HostReport) error {
	t, err := x.hear(ctx, x.name, client)
	if err != nil {
		return err
	}
	if err := t.note(ctx, x.config.Store); err != nil {
		return fmt.Errorf("record the host's peers in the server's database: %w", err)
	}
	if x.config.Balancers != nil {
		if err := x.config.Balancers.Recover(ctx, x.name, t.balancers); err != nil {
			return err
		}
	}
	x.table.inherit(t, len(x.table.unreserved(x.name, report.VirtualMachines)) > 0)
	x.unverifiedRecord = t.unverifiedRecord
	x.heard = true
	return nil
}

// send replaces the host's configuration, and returns its report.
func (x *session) send(ctx context.Context, client *metal.Client) (*metalv1.HostReport, error) {
	x.table.settle(x.name)
	// This read fails on a former leader. If the takeover comes after it, the new leader replaces the fence.
	h, err := loadHistory(ctx, x.config.Store)
	if err != nil {
		return nil, fmt.Errorf("read the server's database: %w", err)
	}
	sync := metalv1.Sync{WireGuardPeers: x.table.peers(x.name, x.config.Mesh, h)}
	if sync.Record, err = x.nextRecord(h); err != nil {
		return nil, err
	}
	sync.ManagementEndpoints = x.table.managementEndpoints(sync.WireGuardPeers)
	x.removed = x.table.staysOut(x.name, h)
	if !x.removed {
		sync.TrustedKeys = []metalv1.TrustedKey{x.config.TrustedKey}
		sync.NameZones = x.table.zones(x.name)
	}
	if !x.removed && x.config.Balancers != nil {
		if sync.LoadBalancers, err = x.config.Balancers.ForHost(ctx, x.name); err != nil {
			return nil, err
		}
	}
	x.cost = 0
	x.resendAt = time.Now().Add(resendInterval + rand.N(resendInterval))
	for _, p := range sync.WireGuardPeers {
		x.cost += peerCost + len(p.AllowedPrefixes)
	}
	for _, zone := range sync.NameZones {
		x.cost += len(zone.Names)
	}
	for _, e := range sync.ManagementEndpoints {
		x.cost += len(e.Addresses)
	}
	report, err := client.Sync(ctx, sync)
	if metal.ErrorCode(err) == metalv1.CodeUnavailable {
		return x.reportDespite(ctx, client, err)
	}
	return report, err
}

// nextRecord returns the record for the host to keep. An unverified one stays until all its changes are resolved:
// a signed roster cannot carry that, so it would be lost if the same backup were restored again.
func (x *session) nextRecord(h *history) (string, error) {
	if x.unverifiedRecord != "" && h.hasUnverifiedChanges() {
		return x.unverifiedRecord, nil
	}
	x.unverifiedRecord = ""
	return x.config.RosterKeys.Encode(x.table.rosterFor(x.name, h))
}

// reportDespite returns the report of a host that has refused its configuration with syncErr, provided
// that the report has a fault to explain that. The host must not count as unreachable then: its VMs
// could not be deleted to free space on a full disk. Otherwise reportDespite returns syncErr.
func (x *session) reportDespite(ctx context.Context, client *metal.Client, syncErr error) (*metalv1.HostReport, error) {
	report, err := client.Report(ctx)
	if err != nil || len(report.Faults) == 0 {
		return nil, syncErr
	}
	x.resendAt = time.Now().Add(pollInterval / 2) // after the next poll
	return report, nil
}

// clearConfig tries once to remove the peers and keys of a removed host. If that fails, the host still
// has no access, because the other hosts drop it as a peer.
func (x *session) clearConfig(ctx context.Context) {
	if x.host == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := x.sendRemoval(ctx); err != nil {
		x.config.Logger.Info("cannot clear the peers and keys of a removed host", "host", x.name, "error", err)
	}
	x.host = nil
}

// sendRemoval replaces the host's configuration with the proof of its removal, which it keeps for a
// server that is restored from an earlier backup.
func (x *session) sendRemoval(ctx context.Context) error {
	// The fence keeps a late request from clearing a host that has joined again. As in send, it must be
	// set before the database is read.
	client := x.config.Connect(x.host).WithFence(metal.NewFence())
	if _, err := client.Report(ctx); err != nil {
		return fmt.Errorf("set a fence: %w", err)
	}
	h, err := loadHistory(ctx, x.config.Store)
	if err != nil {
		return fmt.Errorf("read the server's database: %w", err)
	}
	record, err := x.config.RosterKeys.Encode(&roster{Removed: removals{x.name: h.removed[x.name]}})
	if err != nil {
		return err
	}
	// The host may still run guests.
	_, err = client.Sync(ctx, metalv1.Sync{Record: record, ManagementEndpoints: x.table.managementEndpoints(nil)})
	return err
}
