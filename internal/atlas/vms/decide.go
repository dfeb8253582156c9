package vms

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// Reasons of the Ready condition.
const (
	reasonImageNotReady   = atlasv1.ReasonImageNotReady
	reasonImageUnsuitable = "ImageUnsuitable"
	reasonNetworkMissing  = "NetworkMissing"
	reasonVolumeNotReady  = "VolumeNotReady"
	reasonUnschedulable   = atlasv1.ReasonUnschedulable
	reasonNoAddress       = atlasv1.ReasonNoAddress
	reasonAddressMoving   = "AddressMoving"
	reasonAddressInUse    = atlasv1.ReasonAddressInUse
	reasonNewAddressInUse = "NewAddressInUse"
	reasonHostUnreachable = "HostUnreachable"
	reasonHostError       = "HostError"
	reasonRefused         = "Refused"
	reasonLost            = "Lost"
	reasonDiffers         = "Differs"
	reasonMigrating       = "Migrating"
	reasonMovingDisk      = "MovingDisk"
	reasonResizeBlocked   = "ResizeBlocked"
	reasonBootFailed      = atlasv1.ReasonBootFailed
	reasonPoweredOff      = "PoweredOff"
	reasonRestartRequired = "RestartRequired"
	reasonSSHKeysPending  = "SSHKeysPending"
	reasonSetupRequired   = "SetupRequired"
	reasonRestoring       = atlas.ReasonRestoring
	reasonNotRestored     = "NotRestored"
	reasonDeleting        = "Deleting"
)

// conditionRefused is present while the host lacks the capacity for a VM that never ran, or fails to
// create it.
const conditionRefused = "Refused"

// pace is how soon a VM must be reconciled again.
type pace int

const (
	paceIdle pace = iota // no polling; wait for a change or a host's report
	paceSlow
	paceFast // a change is in flight
)

// verdict is the readiness of a VM.
type verdict struct {
	ready, stalled  bool
	reason, message string
	pace            pace
	// createFailed is set if the VM has never run, and another host might succeed in creating it.
	createFailed bool
	// progress is that of the transfer that the VM waits for, or nil.
	progress *atlasv1.Progress
}

func waiting(p pace, reason, format string, args ...any) verdict {
	return verdict{reason: reason, message: fmt.Sprintf(format, args...), pace: p}
}

func stalled(p pace, reason, format string, args ...any) verdict {
	v := waiting(p, reason, format, args...)
	v.stalled = true
	return v
}

func (v verdict) refused() bool { return v.reason == reasonRefused || v.createFailed }

// apply sets the conditions of vm. Apply only one verdict per write. Two could flip a condition and
// flip it back, which changes its transition time, so that every reconcile would write the VM and
// trigger another.
func (v verdict) apply(vm *atlas.VM) {
	r := &vm.Status.Readiness
	r.ObservedGeneration = vm.Generation
	vm.Status.Progress = v.progress
	atlas.SetCondition(r, meta.ConditionReady, v.ready, v.reason, v.message)
	for conditionType, holds := range map[string]bool{meta.ConditionStalled: v.stalled, conditionRefused: v.refused()} {
		if holds {
			atlas.SetCondition(r, conditionType, true, v.reason, v.message)
		} else {
			atlas.RemoveCondition(r, conditionType)
		}
	}
}

var states = map[metalv1.State]atlasv1.State{
	metalv1.StateCreated: atlasv1.StateCreating, metalv1.StateRunning: atlasv1.StateRunning,
	metalv1.StatePaused: atlasv1.StatePaused, metalv1.StateStopped: atlasv1.StateStopped,
	metalv1.StateDestroyed: atlasv1.StateStopped, metalv1.StateFailed: atlasv1.StateFailed,
}

func stateOf(o *metalv1.Observed) atlasv1.State { return cmp.Or(states[o.State], atlasv1.StateUnknown) }

// needsResize reports whether the VM's size on its host differs from the spec. It ignores a disk that
// is larger than the spec, which can happen after a restore from a backup.
func needsResize(vm *atlas.VM, d *metalv1.Desired) bool {
	want := vm.Spec.Resources
	want.DiskMiB = max(want.DiskMiB, d.DiskMiB)
	return want != atlas.SizeOf(d)
}

// observe copies what the host reports to the status of vm, and adjusts the VM's reservation to match.
func observe(vm *atlas.VM, seen *metalv1.VM) {
	s, d, o := &vm.Status, &seen.Desired, &seen.Observed
	s.ID = seen.ID
	s.SharedDisk = d.StoragePool != ""
	s.Volumes = attachedNames(&vm.Spec, d)
	observeDevices(vm, seen)
	s.State = stateOf(o)
	s.RestartRequired = o.RestartRequired
	s.SSHKeysPending = o.SSHKeysPending
	if o.StartedAt != nil {
		s.StartedAt = o.StartedAt.UTC()
	}

	// If the host has counted a restart that the status lacks, the server crashed after requesting
	// it. Count it now, so that the guest is not restarted twice.
	if d.RestartGeneration > s.HostRestarts && s.Restarts < vm.Spec.Restarts {
		s.Restarts++
	}
	s.HostRestarts = d.RestartGeneration
	stoppedOnHost := d.Power == metalv1.PowerStopped && o.State == metalv1.StateStopped
	if vm.Spec.Power != atlasv1.PowerRunning || stoppedOnHost {
		s.Restarts = vm.Spec.Restarts // there is no running guest to restart
	}

	held, _ := atlas.Reserved(vm, s.Host)
	size := atlas.SizeOf(d)
	if o.Generation != d.Generation || o.RestartRequired || needsResize(vm, d) {
		size = size.Max(held) // the process may still have the old size
	}
	if size != held {
		atlas.Reserve(vm, s.Host, size)
	}
}

// action is a request to a host.
type action int

const (
	doNothing action = iota
	doPower
	doNetwork
	doSSHKeys
	doMetadata
	doDiskLimits
	doDevices
	doResize
	doRestart
)

// decide returns the next request that brings the host's desired state closer to the spec. Starting
// and restarting come last, so that the guest boots with the other changes.
func decide(vm *atlas.VM, d *metalv1.Desired, network metalv1.NetworkSpec, devices *devicePlan, resizeBlocked bool) action {
	s := &vm.Spec
	power := metalv1.PowerState(s.Power)
	switch {
	case d.Power != power && power == metalv1.PowerStopped:
		return doPower
	case !equalNetworks(d.Network, network):
		return doNetwork
	case !slices.Equal(d.SSHKeys, s.SSHKeys):
		return doSSHKeys
	case !maps.Equal(d.Metadata, s.Metadata):
		return doMetadata
	case d.DiskLimits != metalv1.DiskLimits(s.DiskLimits):
		return doDiskLimits
	case !devices.acceptedIn(d):
		return doDevices
	case needsResize(vm, d) && !resizeBlocked:
		return doResize
	case d.Power != power:
		return doPower
	case vm.Status.Restarts < s.Restarts:
		return doRestart
	}
	return doNothing
}

func equalNetworks(a, b metalv1.NetworkSpec) bool {
	sameAddresses := a.PublicIPv4 == b.PublicIPv4 && a.MeshIPv4 == b.MeshIPv4 && a.MeshIPv6 == b.MeshIPv6
	sameRates := a.PrivateMbps == b.PrivateMbps && a.PublicMbps == b.PublicMbps
	sameOptions := a.Egress == b.Egress && a.ReachServer == b.ReachServer && a.Failover == b.Failover && a.ManagementAccess == b.ManagementAccess
	return sameOptions && sameAddresses && sameRates && equalFirewalls(a.Firewall, b.Firewall)
}

func equalFirewalls(a, b metalv1.Firewall) bool {
	equalRules := func(a, b metalv1.FirewallRule) bool {
		return a.Protocol == b.Protocol && a.Ports == b.Ports && slices.Equal(a.Prefixes, b.Prefixes)
	}
	return a.Enabled == b.Enabled && slices.EqualFunc(a.Ingress, b.Ingress, equalRules) && slices.EqualFunc(a.Egress, b.Egress, equalRules)
}

// neverAdmitted reports whether the host has refused vm before it created a disk for it.
func neverAdmitted(vm *atlas.VM, o *metalv1.Observed) bool {
	refused := o.Error != nil && o.Error.Code == metalv1.CodeInsufficientCapacity
	nothingCreated := o.Phase == "" && o.Generation == 0 && o.DiskUsedMiB == 0
	return refused && nothingCreated && vm.Status.StartedAt.IsZero()
}

// isHostFault reports whether an error code blames the host, rather than the VM's spec or addresses.
func isHostFault(code string) bool {
	return code != metalv1.CodeInvalidRequest && code != metalv1.CodeConflict && code != metalv1.CodeStaleFence
}

// mayHaveRun reports whether the host has started the guest or applied a spec.
func mayHaveRun(o *metalv1.Observed) bool {
	return o.HasRun || o.StartedAt != nil || o.Generation > 0 || o.Phase == metalv1.PhaseReady
}

// tearingDown reports whether the host has begun to delete the VM, which cannot be undone.
func tearingDown(o *metalv1.Observed) bool {
	return o.Phase == metalv1.PhaseTeardownRuntime || o.Phase == metalv1.PhaseTeardownNetwork || o.Phase == metalv1.PhaseTeardownDisk
}

// neverRan reports whether both the server and the host agree that the guest has not run, so that its
// disk has nothing but the image.
func neverRan(vm *atlas.VM, o *metalv1.Observed) bool {
	neverApplied := o.State == metalv1.StateFailed && !mayHaveRun(o)
	return neverApplied && vm.Status.StartedAt.IsZero() && vm.Status.LastMigrationID == ""
}

// readinessOf returns the readiness of a VM whose host has accepted the whole spec.
func readinessOf(vm *atlas.VM, seen *metalv1.VM) verdict {
	host, d, o := vm.Status.Host, &seen.Desired, &seen.Observed
	if neverAdmitted(vm, o) {
		return waiting(paceFast, reasonRefused, "host %s: %s", host, o.Error.Message)
	}
	if o.Error != nil {
		v := waiting(paceFast, reasonHostError, "host %s: %s", host, o.Error.Message)
		// The host does not say which generation failed, so the error may be about an earlier spec.
		// Stall only if it is about the image, which cannot change, or if there is no earlier spec.
		badImage := o.Error.Code == metalv1.CodeImageContentConflict || o.Error.Code == metalv1.CodeImageIntegrityFailed
		badFirstSpec := o.Error.Code == metalv1.CodeInvalidRequest && d.Generation == 1
		v.stalled = badImage || badFirstSpec
		v.createFailed = !v.stalled && isHostFault(o.Error.Code) && neverRan(vm, o)
		if v.stalled {
			v.pace = paceSlow
		}
		return v
	}
	// While a change waits for the guest, the observed generation lags behind the desired one,
	// although the host has done its part.
	current := o.Generation == d.Generation
	waitsForGuest := (o.RestartRequired || o.SSHKeysPending) && networkApplied(seen)
	finished := o.Phase == metalv1.PhaseReady && o.RestartGeneration >= d.RestartGeneration && (current || waitsForGuest)
	switch {
	case o.State == metalv1.StateUnknown:
		return waiting(paceFast, reasonHostError, "host %s cannot observe the VM; stop, restart and delete still work", host)
	case finished && o.State == metalv1.StateStopped && d.Power != metalv1.PowerStopped:
		v := waiting(paceFast, reasonPoweredOff, `the guest powered itself off; start it with "freehold start vm %s"`, vm.Name)
		if current { // otherwise the host may not have seen a request to start it yet
			v.stalled, v.pace = true, paceIdle
		}
		return v
	case o.State == metalv1.StateRunning && o.RestartGeneration < d.RestartGeneration:
		return waiting(paceFast, meta.ReasonReconciling, "waiting for host %s to restart the VM; a guest that does not shut down is powered off after 90 seconds", host)
	case !finished || string(o.State) != string(d.Power):
		// The message omits the host's phase, because each new message costs a write to the store.
		return inProgress(vm)
	case o.BootFailure != "":
		return verdict{stalled: true, reason: reasonBootFailed, message: fmt.Sprintf("host %s: %s", host, o.BootFailure), pace: paceSlow}
	}
	v := verdict{ready: true}
	var notes []string
	if o.SSHKeysPending {
		v.reason = reasonSSHKeysPending
		notes = append(notes, "the guest has not confirmed the new SSH keys, so replaced keys may still log in")
	}
	if o.RestartRequired {
		v.reason = reasonRestartRequired
		notes = append(notes, fmt.Sprintf(`a change takes effect at the next start; run "freehold restart vm %s"`, vm.Name))
	}
	if bypass := describeBypass(&vm.Spec); bypass != "" {
		notes = append(notes, bypass)
	}
	v.message = strings.Join(notes, "; ")
	return v
}

func inProgress(vm *atlas.VM) verdict {
	return waiting(paceFast, meta.ReasonReconciling, "waiting for host %s to apply the spec", vm.Status.Host)
}

// differs reports whether the status of vm does not reflect its host's report.
func differs(vm *atlas.VM, o *metalv1.Observed) bool {
	s := &vm.Status
	pendingChanged := s.RestartRequired != o.RestartRequired || s.SSHKeysPending != o.SSHKeysPending
	restarted := o.StartedAt != nil && !o.StartedAt.Equal(s.StartedAt)
	newError := o.Error != nil && atlas.IsTrue(s.Readiness, meta.ConditionReady)
	bootChanged := (o.BootFailure != "") != (atlas.ReadyCondition(s.Readiness).Reason == reasonBootFailed)
	readdressed := slices.ContainsFunc(s.NICs, func(nic atlasv1.NICStatus) bool { return !slices.Equal(nic.Addresses, guestAddresses(o, nic.MAC)) })
	return s.State != stateOf(o) || readdressed || pendingChanged || restarted || newError || bootChanged
}
