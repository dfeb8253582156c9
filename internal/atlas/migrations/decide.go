package migrations

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
)

const (
	// switchPoll bounds how long the mesh keeps routing to the source of a guest that has left it. A
	// TCP peer retransmits after 0.2, 0.6 and 1.4 seconds.
	switchPoll = 50 * time.Millisecond
	// Once a live migration has less than nearSwitchMiB left to copy, the guest may switch hosts
	// before the next slowPoll, so switchPoll is used instead.
	nearSwitchMiB = 1024
	fastPoll      = 200 * time.Millisecond
	slowPoll      = 500 * time.Millisecond
	errorPoll     = time.Second
	// progressInterval is the least time between two writes that change only the progress.
	progressInterval = 2 * time.Second
	// destinationPatience is how long an automatic migration waits for a destination that is not Ready.
	destinationPatience = time.Minute
)

// request is a call to a host.
type request int

// All requests but reclaim and withdraw go to the destination.
const (
	none request = iota
	get
	create // sent only if get finds nothing, because it would restart a failed migration
	cancel // an abort that is refused if it would lose writes
	abort
	finish
	forceAbort
	forceFinish
	reclaim  // a forced abort on the source
	withdraw // an abort on the source that is refused once it has stopped the guest
)

// state is what the store knows about a migration.
type state struct {
	migration *atlas.Migration
	// These are nil if they no longer exist.
	vm                  *atlas.VM
	source, destination *atlas.Host
	// fenced is set if one of the hosts is nil because it is fenced.
	fenced bool
	// unfenced is a removed host that has yet to be fenced off from the disks of a VM with spec.failover, or "".
	unfenced string
	// rebootBlocker, if set, is why an automatic cold migration must not shut the guest down.
	rebootBlocker string
	// tooEarly and disputed are set if the migration is part of a drain that is not confirmed yet, or that
	// may have been stopped after the database was backed up.
	tooEarly, disputed bool
}

// response is the outcome of a request.
type response struct {
	to        request
	migration *metalv1.Migration
	err       error
}

// plan is the next step of an active migration.
type plan struct {
	status atlasv1.MigrationStatus
	// host is the VM's new host, or empty if the host does not change. Once the migration is no longer
	// active, the VM keeps only the reservation on its host.
	host string
	// send is the next request. It is sent after a change of host has been stored.
	send request
	poll time.Duration
}

// first returns the request with which a reconcile starts.
func (s state) first() request {
	switch {
	case s.destination != nil:
		return get
	case s.source != nil:
		return reclaim
	}
	return none
}

// switched reports whether the VM has been assigned to the destination.
func (s state) switched() bool {
	return s.vm != nil && s.vm.Status.Host == s.migration.Status.Destination
}

func (s state) describeLoss(host string) string {
	if s.fenced {
		return fmt.Sprintf("host %s was fenced", host)
	}
	return fmt.Sprintf("host %s was removed", host)
}

// describeFate says what becomes of a VM that only a lost host has.
func (s state) describeFate() string {
	if s.vm != nil && s.vm.Spec.Failover {
		return "the VM fails over"
	}
	return "the VM is lost"
}

// cancellation returns why the migration should be rolled back, or "".
func (s state) cancellation() string {
	switch {
	case s.vm == nil || s.vm.Deleting():
		return "the VM was deleted"
	case s.migration.Deleting():
		return "the migration was deleted"
	case s.rebootBlocker != "":
		return "the guest cannot be rebooted now: " + s.rebootBlocker
	}
	return ""
}

// awaitFence keeps the migration from ending while the guest may be running on a removed host.
func awaitFence(s state) plan {
	p := plan{status: s.migration.Status}
	p.status.Conditions = slices.Clone(p.status.Conditions)
	message := fmt.Sprintf("waiting for the removed host %s to be fenced; if that fails, power it off and unset spec.failover of the VM", s.unfenced)
	report(&p.status, p.status.Phase, message)
	return p
}

// decide returns the next step of a migration, given a host's response to the last request.
func decide(s state, r response, now time.Time) plan {
	p := plan{status: s.migration.Status, poll: errorPoll}
	p.status.Conditions = slices.Clone(p.status.Conditions)
	status, code := &p.status, metal.ErrorCode(r.err)
	switch missing := r.to == get && code == metalv1.CodeNotFound; {
	case r.to == none:
		fail(status, reasonHostLost, fmt.Sprintf("hosts %s and %s were both removed or fenced", status.Source, status.Destination))
	case r.to == reclaim:
		p.reclaimed(s, r.err)
	case r.to == withdraw:
		p.withdrawn(s, r.err)
	case r.err == nil:
		p.follow(s, r.migration, now)
	case missing && s.source == nil:
		fail(status, reasonHostLost, s.describeLoss(status.Source))
	case missing && s.switched(): // the destination has lost its data, or its record has expired
		p.send = reclaim
	case missing && s.disputed:
		fail(status, reasonCanceled, fmt.Sprintf("host %s was changed after the database was backed up", status.Source))
	case missing && s.tooEarly:
	case missing:
		// Create even a canceled migration, and cancel it afterward. Otherwise an earlier request that
		// is still in flight could start it unnoticed.
		p.send = create
	case errors.Is(r.err, errOutdated):
		fail(status, reasonCanceled, errOutdated.Error())
	case errors.Is(r.err, errStopsServer):
		fail(status, reasonFailed, errStopsServer.Error())
	case errors.Is(r.err, errSourceUnread):
		report(status, status.Phase, hostError(s.source, r.err))
	case r.to == create && slices.Contains([]string{metalv1.CodeInvalidRequest, metalv1.CodeConflict, metalv1.CodeInsufficientCapacity}, code):
		attemptFailed(s.migration.Spec, status, &metalv1.Fault{Code: code, Message: fmt.Sprintf("refused the VM: %v", r.err)}, false)
	case code == metalv1.CodeConflict: // the migration has moved on since it was read
		p.poll = switchPoll
	default:
		report(status, status.Phase, hostError(s.destination, r.err))
		if atlas.HostResponds(s.destination) { // the guest may switch hosts at any moment
			p.poll = fastPoll
		} else if s.mayWithdraw(now) {
			p.send = withdraw
		}
	}
	return p
}

// mayWithdraw reports whether to give up on a destination that does not respond.
func (s state) mayWithdraw(now time.Time) bool {
	downFor := now.Sub(atlas.ReadyCondition(s.destination.Status.Readiness).LastTransitionTime)
	copying := s.migration.Status.Phase == atlasv1.MigrationCopying && !s.switched()
	return automatic(s.migration) && copying && downFor >= destinationPatience && s.source != nil && atlas.HostResponds(s.source)
}

// withdrawn handles the source's response to a withdrawal. NotFound means that it was never locked, and
// now refuses to be. A destination that returns finds the migration ended or the VM gone, and removes
// its partial copy.
func (p *plan) withdrawn(s state, err error) {
	status := &p.status
	switch canceled := s.cancellation(); {
	case err != nil && metal.ErrorCode(err) != metalv1.CodeNotFound:
		report(status, status.Phase, unreachable(status.Destination))
	case canceled != "":
		fail(status, reasonCanceled, canceled)
	default:
		attemptFailed(s.migration.Spec, status, &metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "it stopped responding"}, false)
	}
}

// reclaimed handles the source's response to a forced abort.
func (p *plan) reclaimed(s state, err error) {
	status, code := &p.status, metal.ErrorCode(err)
	lost := s.describeLoss(status.Destination) + " or has lost the migration"
	// NotFound is ambiguous: the source was never locked, or it deleted its copy and the record has
	// since expired. After the switch, it can only be the latter.
	deleted := code == metalv1.CodeConflict || (code == metalv1.CodeNotFound && s.switched())
	switch {
	case deleted && s.destination != nil:
		p.host = status.Destination
		report(status, atlasv1.MigrationCompleted, "")
	case deleted:
		p.host = status.Destination
		fail(status, reasonHostLost, fmt.Sprintf("%s after host %s had deleted its copy; %s", lost, status.Source, s.describeFate()))
	case err == nil || code == metalv1.CodeNotFound:
		p.host = status.Source
		fail(status, reasonHostLost, fmt.Sprintf("%s; the VM is on host %s, without anything that it wrote to local disks on host %s", lost, status.Source, status.Destination))
	default:
		report(status, atlasv1.MigrationRollingBack, hostError(s.source, err))
	}
}

// follow handles the destination's record of the migration.
func (p *plan) follow(s state, m *metalv1.Migration, now time.Time) {
	status := &p.status
	status.Mode = cmp.Or(string(m.Mode), status.Mode)
	status.Progress = progressOf(m)
	if m.DowntimeMS != nil {
		status.DowntimeMS = *m.DowntimeMS
	}
	switch m.Status {
	case metalv1.MigrationCompleted:
		p.host = status.Destination
		report(status, atlasv1.MigrationCompleted, "")
		return
	case metalv1.MigrationFailed, metalv1.MigrationAborted:
		p.rolledBack(s, m, now)
		return
	}

	live := m.Mode == metalv1.MigrationLive
	sourceLost := s.source == nil
	canceled := s.cancellation()
	phase := atlasv1.MigrationCopying
	message := "copying the VM to host " + status.Destination
	p.poll = fastPoll
	switch {
	case m.Status == metalv1.MigrationReady || m.Phase == metalv1.MigrationFinishing:
		phase = atlasv1.MigrationFinishing
		message = "deleting the copy on host " + status.Source
		p.host = status.Destination
		if sourceLost {
			p.send = forceFinish
		} else if m.Status == metalv1.MigrationReady {
			p.send = finish
		}
	case m.Phase == metalv1.MigrationRollback:
		phase, message = atlasv1.MigrationRollingBack, "rolling back"
		if sourceLost && m.DowntimeMS != nil { // an operator aborted it, but only this copy is left
			p.send = forceFinish
		} else if sourceLost {
			p.send = forceAbort
		}
	case m.Phase == metalv1.MigrationStarting:
		phase = atlasv1.MigrationSwitching
		message = "starting the guest on host " + status.Destination
		// A live migration can no longer roll back by itself, and the source has stopped routing the
		// guest's addresses. A cold one still can, and its guest has yet to boot.
		if live {
			p.host = status.Destination
		}
		if m.Error != nil && (s.vm == nil || s.vm.Deleting()) { // the guest fails to start, and the VM was deleted
			p.send = abort
		}
	default:
		if m.Phase == metalv1.MigrationStopping {
			phase = atlasv1.MigrationSwitching
			message = "shutting the guest down on host " + status.Source
		}
		p.poll = slowPoll
		if live && remainingMiB(m) < nearSwitchMiB {
			p.poll = switchPoll
		}
		if canceled != "" || sourceLost {
			p.send = cancel
		}
	}
	if m.Error != nil {
		message += ": " + m.Error.Message
		p.poll = max(p.poll, fastPoll)
	}
	switch {
	case m.Phase == metalv1.MigrationStarting && m.Error != nil:
		message += fmt.Sprintf("; fix the cause, or %s to return the VM to host %s", forceRemoveHint(status.Destination), status.Source)
	case !sourceLost && !atlas.HostResponds(s.source):
		message += "; " + unreachable(status.Source)
	}
	report(status, phase, message)
}

// rolledBack ends the migration, or makes it Pending again if another attempt can succeed.
func (p *plan) rolledBack(s state, m *metalv1.Migration, now time.Time) {
	status := &p.status
	fault := cmp.Or(m.Error, &metalv1.Fault{Message: "it was aborted"})
	p.host, status.DowntimeMS = status.Source, 0
	switch canceled := s.cancellation(); {
	case s.source == nil:
		fail(status, reasonHostLost, fmt.Sprintf("%s before the VM had moved; %s", s.describeLoss(status.Source), s.describeFate()))
	case canceled != "":
		fail(status, reasonCanceled, canceled)
	case shouldRetryCold(s.migration, fault):
		markCold(status, status.Destination, fault.Message)
		restart(status)
	case fault.Code == metalv1.CodeForbidden && now.Sub(status.StartedAt) >= metalv1.MaxTokenTTL: // the grant has expired
		restart(status)
	case m.Status == metalv1.MigrationFailed && fault.Reason != metalv1.ReasonSourceRefused:
		rebooted := m.GuestShutDown && s.vm.Spec.Power != atlasv1.PowerStopped
		attemptFailed(s.migration.Spec, status, fault, rebooted)
	default:
		fail(status, reasonFailed, fmt.Sprintf("host %s: %s; the VM is still on host %s", status.Destination, fault.Message, status.Source))
	}
}

func restart(s *atlasv1.MigrationStatus) {
	s.Destination = ""
	s.Mode = ""
	s.ID = ""
	s.Progress = nil
	s.StartedAt = time.Time{}
	report(s, atlasv1.MigrationPending, "choosing the next attempt")
}

// shouldRetryCold reports whether m is allowed to fall back to a cold migration, and fault is one that
// only a cold migration could avoid. If the hardware is the cause, other hosts are tried live first.
func shouldRetryCold(m *atlas.Migration, fault *metalv1.Fault) bool {
	onlyHostUnsuitable := fault.Reason == metalv1.ReasonUnsupportedHardware && m.Spec.Host != ""
	return mayFallBack(m) && (onlyHostUnsuitable || fault.Reason == metalv1.ReasonLiveTimeout)
}

// requestedMode returns the mode to request. The destination always moves a stopped VM cold.
func requestedMode(m *atlas.Migration) metalv1.MigrationMode {
	if m.Spec.Mode == atlasv1.MigrationCold || meta.FindCondition(m.Status.Conditions, atlasv1.ConditionLive) != nil {
		return metalv1.MigrationCold
	}
	return metalv1.MigrationLive
}

func progressOf(m *metalv1.Migration) *atlasv1.Progress {
	if len(m.Transfers) == 0 {
		return nil
	}
	var p atlasv1.Progress
	for _, t := range m.Transfers {
		p.Bytes += t.TransferredMiB << 20
		p.TotalBytes += max(t.TotalMiB, t.TransferredMiB) << 20
	}
	return &p
}

func remainingMiB(m *metalv1.Migration) (n int64) {
	for _, t := range m.Transfers {
		n += max(t.TotalMiB-t.TransferredMiB, 0)
	}
	return n
}

func forceRemoveHint(host string) string {
	return fmt.Sprintf(`power the host off and run "freehold delete host %s --force"`, host)
}

func unreachable(host string) string {
	return fmt.Sprintf("host %s is not responding; if it is permanently lost, %s", host, forceRemoveHint(host))
}

// hostError describes a failed request. It omits the text of network errors, which varies with every
// attempt; the host's own status has it.
func hostError(h *atlas.Host, err error) string {
	switch {
	case metal.ErrorCode(err) != "":
		return fmt.Sprintf("host %s: %v", h.Name, err)
	case atlas.HostResponds(h):
		return fmt.Sprintf("waiting for host %s to respond", h.Name)
	}
	return unreachable(h.Name)
}
