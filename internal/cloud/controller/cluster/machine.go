package cluster

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// AnnotationOrigin marks a machine object that the controller created, and deletes on release.
const AnnotationOrigin = "rezuscloud.io/origin"

// Values of AnnotationOrigin.
const (
	OriginConfig   = "provider-config" // a node group lists the machine's address
	OriginProvider = "provider"        // a provider created the machine
)

// LoadMachine returns the named machine, or store.ErrNotFound.
func LoadMachine(ctx context.Context, db store.Store, name string) (m *cloud.Machine, err error) {
	err = db.View(ctx, func(r store.Reader) (err error) {
		m, err = cloud.Machines.Get(r, name)
		return err
	})
	return m, err
}

// AwaitsCNI reports whether [CNIMissing] holds for the tenant of m. It is false if that is unknown.
func AwaitsCNI(ctx context.Context, db store.Store, m *cloud.Machine) (missing bool) {
	err := db.View(ctx, func(r store.Reader) error {
		t, err := cloud.Tenants.Get(r, m.Labels[cloudv1.LabelTenant])
		missing = err == nil && CNIMissing(t)
		return err
	})
	return err == nil && missing
}

// Provisioned reports whether a provider created m. Such a machine reads its configuration from
// user data at every boot, so it is destroyed rather than reset.
func Provisioned(m *cloud.Machine) bool { return m.Annotations[AnnotationOrigin] == OriginProvider }

// OnVM reports whether m is bound to a node group of the server's own VMs.
func OnVM(m *cloud.Machine) bool { return m.Labels[cloudv1.LabelProvider] == cloud.ClassAtlas }

// Forced reports whether m was deleted with force, and so must be removed without contacting it.
func Forced(m *cloud.Machine) bool {
	return m.Deleting() && m.Annotations[cloudv1.AnnotationForceDelete] == "true"
}

// ForceRemedy returns the hint for force-deleting m. It has the ID, because a healthy successor may have
// the display name by the time that someone runs the command.
func ForceRemedy(m *cloud.Machine) string {
	return fmt.Sprintf(`if it is permanently lost, run "freehold delete machine %s --force"`, m.Name)
}

// NodeName returns the name of the Kubernetes Node of m, or "" if it is unknown.
func NodeName(m *cloud.Machine) string { return strings.ToLower(m.Status.Network.Hostname) }

// IsControlPlane reports whether m is bound to a control-plane node group.
func IsControlPlane(m *cloud.Machine) bool {
	return cloudv1.Role(m.Labels[cloudv1.LabelRole]) == cloudv1.RoleControlPlane
}

// Disconnected reports whether the last probe of m failed. It is false before the first probe.
func Disconnected(m *cloud.Machine) bool {
	return !m.Status.Connected && m.Status.DisconnectedAt != nil
}

// GroupName returns the name of g without the tenant prefix.
func GroupName(g *cloud.NodeGroup) string {
	_, name := cloud.SplitName(g.Name)
	return name
}

// GroupOf returns the name of the node group that m is bound to.
func GroupOf(m *cloud.Machine) string { return m.Labels[cloudv1.LabelNodeGroup] }

// Slot returns the slot of a bound machine, "<group>-<index>".
func Slot(m *cloud.Machine) string { return slotKey(GroupOf(m), slotIndex(m)) }

// SlotGroup returns the name of the node group that a slot belongs to.
func SlotGroup(slot string) string { return slot[:max(0, strings.LastIndexByte(slot, '-'))] }

// CompareSlots orders machines by node group, then by slot index.
func CompareSlots(a, b *cloud.Machine) int {
	return cmp.Or(cmp.Compare(GroupOf(a), GroupOf(b)), cmp.Compare(slotIndex(a), slotIndex(b)))
}

func slotKey(group string, index int) string { return group + "-" + strconv.Itoa(index) }

func slotIndex(m *cloud.Machine) int {
	n, err := strconv.Atoi(m.Annotations[cloudv1.AnnotationSlot])
	if err != nil {
		return -1
	}
	return n
}

// Describe identifies a bound machine in messages.
func Describe(m *cloud.Machine) string {
	return fmt.Sprintf("%s (%s)", cloud.DisplayName(m), m.Spec.ManagementAddress)
}

// Summarize joins the first few items for a message, and counts the rest.
func Summarize(items []string) string {
	const limit = 5
	if len(items) <= limit {
		return strings.Join(items, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(items[:limit], ", "), len(items)-limit)
}

// InstallProblem returns why Talos cannot be installed on m. It returns "" if there is no problem, or
// if m already has a configuration.
func InstallProblem(m *cloud.Machine) string {
	if m.Status.ConfigDigest != "" {
		return ""
	}
	install := cmp.Or(m.Status.Install, &cloudv1.Install{})
	return cmp.Or(cloud.SettingsOf(m).Error, install.Error)
}

// Installing reports whether m is installing Talos, and has neither failed nor timed out.
func Installing(m *cloud.Machine) bool {
	return m.Status.Stage == cloudv1.StageInstalling && m.Status.LastError == ""
}
