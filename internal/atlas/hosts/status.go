package hosts

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/skew"
	"freehold.dev/freehold/internal/kernel/store"
)

// The reasons for which a host is not Ready.
const (
	reasonJoining        = "Joining"
	reasonUnreachable    = "Unreachable"
	reasonUntrusted      = "Untrusted"
	reasonSyncFailed     = "SyncFailed"
	reasonMeshKeyChanged = "MeshKeyChanged"
)

// reasonNoRoomToMerge is the reason of the SpaceReclaimed condition.
const reasonNoRoomToMerge = "NoRoomToMerge"

// reasonUnsupportedVersion is the reason of the VersionSkew condition.
const reasonUnsupportedVersion = "UnsupportedVersion"

// meshKeyVersion is the entry of a host's versions that holds its mesh key.
const meshKeyVersion = "mesh_public_key"

// meshKeyChanged reports whether report has a mesh key other than the one that the host joined with.
func meshKeyChanged(s *atlasv1.HostStatus, report *metalv1.HostReport) bool {
	key := report.Host.Versions[meshKeyVersion]
	return key != "" && key != s.Registration.MeshPublicKey
}

// reported returns the change to a host's status after it has sent report. mesh is its MeshConnected
// condition, or nil.
func reported(report *metalv1.HostReport, mesh *meta.Condition) func(*atlasv1.HostStatus) {
	return func(s *atlasv1.HostStatus) {
		total := report.Capacity.Total
		s.Capacity.CPUMillicores = total.CPUMillicores
		s.Capacity.MemoryMiB = total.MemoryMiB
		s.Capacity.VirtualMachines = total.VirtualMachineCount
		s.Capacity.DiskMiB = steadyDisk(s.Capacity.DiskMiB, total.StorageMiB)
		s.Features = featuresOf(report.Features)
		s.Listeners = listenersOf(report.Listeners)
		s.Versions = maps.Clone(report.Host.Versions)
		delete(s.Versions, meshKeyVersion)
		recordBlockedMerges(s, report.BlockedMerges)
		recordCredentials(s, report.Credentials)
		if mesh == nil {
			atlas.RemoveCondition(&s.Readiness, atlasv1.ConditionMeshConnected)
		} else {
			meta.SetCondition(&s.Conditions, *mesh, time.Now().UTC())
		}
		if meshKeyChanged(s, report) {
			atlas.SetCondition(&s.Readiness, meta.ConditionReady, false, reasonMeshKeyChanged,
				`the host's mesh key is not the one that it joined with; run "metald join" with a new token`)
			return
		}
		if atlas.MayHaveStaleVMs(&atlas.Host{Status: *s}) {
			atlas.MarkReturning(s)
			return
		}
		if len(report.Faults) > 0 {
			var messages []string
			for _, fault := range report.Faults {
				messages = append(messages, fault.Message)
			}
			atlas.SetCondition(&s.Readiness, meta.ConditionReady, false, atlas.ReasonHostDegraded, fmt.Sprintf("%.1000s", strings.Join(messages, "; ")))
			return
		}
		if mesh != nil && mesh.Reason == reasonIsolated {
			atlas.SetCondition(&s.Readiness, meta.ConditionReady, false, atlas.ReasonHostDegraded, mesh.Message)
			return
		}
		atlas.SetCondition(&s.Readiness, meta.ConditionReady, true, "", "")
	}
}

func featuresOf(reported metalv1.HostFeatures) atlasv1.HostFeatures {
	features := atlasv1.HostFeatures{UEFI: reported.UEFI, SecureBoot: reported.SecureBoot, TPM: reported.TPM}
	for _, bridge := range reported.Bridges {
		features.Bridges = append(features.Bridges, atlasv1.Bridge(bridge))
	}
	return features
}

func recordBlockedMerges(s *atlasv1.HostStatus, ids []string) {
	if len(ids) == 0 {
		atlas.RemoveCondition(&s.Readiness, atlasv1.ConditionSpaceReclaimed)
		return
	}
	message := fmt.Sprintf("the host has no room to merge the unneeded disk layers of %.500s; "+
		"free space on it, or delete the remaining snapshots of those VMs", atlas.Abbreviate(ids, 5))
	atlas.SetCondition(&s.Readiness, atlasv1.ConditionSpaceReclaimed, false, reasonNoRoomToMerge, message)
}

// recordSkew compares the version that the host last reported with the server's.
func recordSkew(s *atlasv1.HostStatus, server string) {
	err := skew.Host.Check(server, s.Versions["metald"])
	if err == nil {
		atlas.RemoveCondition(&s.Readiness, meta.ConditionVersionSkew)
		return
	}
	atlas.SetCondition(&s.Readiness, meta.ConditionVersionSkew, true, reasonUnsupportedVersion, err.Error())
}

// steadyDisk returns the disk capacity to record. It ignores small changes where it can, because a
// host derives measured from its free space, which changes constantly. The result never exceeds
// measured, and is at most 2% below it.
func steadyDisk(recorded, measured int64) int64 {
	switch margin := measured / 100; {
	case recorded > measured:
		return measured - margin
	case recorded < measured-2*margin:
		return measured
	}
	return recorded
}

// failed returns the change to a host's status once it has been failing for the grace period. The
// message changes only with the reason, because each attempt can fail in different words.
func failed(err error) func(*atlasv1.HostStatus) {
	if connect, ok := errors.AsType[*metal.ConnectError](err); ok {
		err = connect.Err
	}
	reason := reasonUnreachable
	remedy := "check that metald is running, or delete the host with force if it is dead"
	if _, responded := errors.AsType[*metal.Error](err); responded {
		reason, remedy = reasonSyncFailed, "see metald's log"
	} else if isUntrusted(err) {
		reason = reasonUntrusted
		remedy = `check the clocks of the host and the server, or run "metald join" with a new token`
	}
	return func(s *atlasv1.HostStatus) {
		atlas.RemoveCondition(&s.Readiness, atlasv1.ConditionMeshConnected)
		if atlas.ReadyCondition(s.Readiness).Reason != reason {
			atlas.SetCondition(&s.Readiness, meta.ConditionReady, false, reason,
				fmt.Sprintf("sync with %s: %.500v; %s", apiAddress(s.Registration), err, remedy))
		}
	}
}

// isUntrusted reports whether err means that one side rejected the other's certificate.
func isUntrusted(err error) bool {
	if connect, ok := errors.AsType[*metal.ConnectError](err); ok {
		err = connect.Err
	}
	_, unverified := errors.AsType[*tls.CertificateVerificationError](err)
	op, _ := errors.AsType[*net.OpError](err)
	tlsAlert := op != nil && op.Op == "remote error"
	return unverified || tlsAlert
}

// describe returns those of vms whose ID is in ids, which is sorted.
func describe(vms []metalv1.VM, ids []string) (unknown []atlasv1.UnknownVM) {
	for _, vm := range vms {
		if _, ok := slices.BinarySearch(ids, vm.ID); !ok {
			continue
		}
		d := &vm.Desired
		u := atlasv1.UnknownVM{ID: vm.ID, Resources: atlas.SizeOf(d), StoragePool: d.StoragePool}
		for _, a := range []netip.Addr{d.Network.MeshIPv4, d.Network.PublicIPv4} {
			if a.IsValid() {
				u.Addresses = append(u.Addresses, a)
			}
		}
		unknown = append(unknown, u)
	}
	return unknown
}

// record applies change to the host's status, and stores those of unknown that have no reservation.
// It opens no transaction if nothing changes. After an error, the next exchange tries again.
func (x *session) record(ctx context.Context, unknown []atlasv1.UnknownVM, change func(*atlasv1.HostStatus)) {
	before, after := x.host.Status, x.host.Status
	after.Conditions = slices.Clone(after.Conditions)
	after.UnknownVMs = unknown
	change(&after)
	recordSkew(&after, x.config.Version)
	if resource.EqualJSON(before, after) {
		return
	}
	err := x.config.Store.Update(ctx, func(tx store.Tx) error {
		host, err := atlas.Hosts.Get(tx, x.name)
		if err != nil || !sameJoin(host, x.host) {
			return err
		}
		vms, err := atlas.FindVMs(tx, atlas.ByHost, x.name)
		if err != nil {
			return err
		}
		host.Status.UnknownVMs = slices.DeleteFunc(slices.Clone(unknown), func(u atlasv1.UnknownVM) bool {
			return slices.ContainsFunc(vms, func(vm *atlas.VM) bool { return atlas.MetalID(&vm.Metadata) == u.ID })
		})
		change(&host.Status)
		recordSkew(&host.Status, x.config.Version)
		return atlas.SaveHost(tx, host)
	})
	failure := err != nil && !errors.Is(err, store.ErrNotFound) && ctx.Err() == nil
	if failure && !x.recordFailed {
		x.config.Logger.Warn("cannot record the status of a host; will retry", "host", x.name, "error", err)
	}
	x.recordFailed = failure
	c := atlas.ReadyCondition(after.Readiness)
	wasReady := atlas.IsTrue(before.Readiness, meta.ConditionReady)
	if err == nil && wasReady && c.Status != meta.ConditionTrue {
		x.config.Logger.Warn("host is not ready", "host", x.name, "reason", c.Reason, "message", c.Message)
	}
}
