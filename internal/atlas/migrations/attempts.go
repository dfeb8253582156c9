package migrations

import (
	"fmt"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// maxAttempts limits the destinations that one migration tries in each mode, because the cause may be
// the VM or its source, and each attempt copies the VM.
const maxAttempts = 5

// mayBeDestination reports whether a migration that failed with fault could succeed on another host.
func mayBeDestination(fault *metalv1.Fault) bool {
	sourceRefused := fault.Code == metalv1.CodeForbidden || fault.Code == metalv1.CodeNotFound
	return !sourceRefused && fault.Reason != metalv1.ReasonLiveTimeout
}

// attemptFailed records why the destination did not take the VM. Unless the user chose that host or the
// attempt has rebooted the guest, the migration becomes Pending again, to try another.
func attemptFailed(spec atlasv1.MigrationSpec, s *atlasv1.MigrationStatus, fault *metalv1.Fault, rebooted bool) {
	coldMayWork := fault.Reason == metalv1.ReasonUnsupportedHardware || fault.Reason == metalv1.ReasonLiveTimeout
	s.FailedAttempts = append(slices.Clip(s.FailedAttempts), atlasv1.FailedAttempt{
		Host: s.Destination, Message: fault.Message,
		LiveOnly: s.Mode == atlasv1.MigrationLive && coldMayWork,
	})
	if spec.Host == "" && !rebooted && mayBeDestination(fault) {
		restart(s)
		return
	}
	giveUp(spec, s)
}

// giveUp fails a migration with the reason of each of its attempts.
func giveUp(spec atlasv1.MigrationSpec, s *atlasv1.MigrationStatus) {
	var parts []string
	for _, a := range s.FailedAttempts {
		parts = append(parts, fmt.Sprintf("host %s: %s", a.Host, a.Message))
		s.Destination = a.Host
	}
	parts = append(parts, "the VM is still on host "+s.Source)
	if spec.Mode == atlasv1.MigrationLive && slices.ContainsFunc(s.FailedAttempts, liveOnly) {
		parts = append(parts, rebootHint(spec))
	}
	fail(s, reasonFailed, strings.Join(parts, "; "))
}

func liveOnly(a atlasv1.FailedAttempt) bool { return a.LiveOnly }

func rebootHint(spec atlasv1.MigrationSpec) string {
	command := "freehold migrate vm " + spec.VirtualMachine + " --mode cold"
	if spec.Host != "" {
		command += " --to " + spec.Host
	}
	return fmt.Sprintf("to move it with a reboot, run %q", command)
}

// ruledOut returns the hosts that m must not try again in its current mode.
func ruledOut(m *atlas.Migration) (hosts []string) {
	for _, a := range m.Status.FailedAttempts {
		if !a.LiveOnly || requestedMode(m) == metalv1.MigrationLive {
			hosts = append(hosts, a.Host)
		}
	}
	return hosts
}

// fallBackToCold switches m to a cold migration if it may, and if a host has failed only because the
// migration was live. It reports whether it did.
func fallBackToCold(m *atlas.Migration) bool {
	i := slices.IndexFunc(m.Status.FailedAttempts, liveOnly)
	if i < 0 || !mayFallBack(m) {
		return false
	}
	markCold(&m.Status, m.Status.FailedAttempts[i].Host, m.Status.FailedAttempts[i].Message)
	return true
}

func mayFallBack(m *atlas.Migration) bool {
	return m.Spec.Mode == atlasv1.MigrationAuto && requestedMode(m) == metalv1.MigrationLive
}

func markCold(s *atlasv1.MigrationStatus, host, cause string) {
	message := fmt.Sprintf("this move reboots the guest, because host %s could not take it live: %s", host, cause)
	atlas.SetCondition(&s.Readiness, atlasv1.ConditionLive, false, "Incompatible", message)
}

// failuresByHost counts the failed attempts in the history of a VM.
func failuresByHost(history []*atlas.Migration) map[string]int {
	counts := map[string]int{}
	for _, m := range history {
		for _, a := range m.Status.FailedAttempts {
			counts[a.Host]++
		}
	}
	return counts
}
