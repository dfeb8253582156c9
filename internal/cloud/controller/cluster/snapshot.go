// Package cluster defines what the controller packages share: the [Snapshot] of a tenant that they
// take as input, and the [Result] that they return.
package cluster

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Snapshot is a consistent view of one tenant. A function that receives a Snapshot must not modify
// it. To change stored state, it reads a private copy inside a transaction; see [Update].
type Snapshot struct {
	Tenant   *cloud.Tenant
	Groups   []*cloud.NodeGroup // sorted by name
	Machines []*cloud.Machine   // sorted by CompareSlots
	Patches  []*cloud.ConfigPatch
	Restore  *cloud.EtcdRestore // the one in progress, or nil

	// Each record is written by only one package.
	Apply       *apply.Record // by apply
	Endpoint    Endpoint      // by allocate
	Bootstrap   Bootstrap     // by join
	Removals    Removals      // by removal
	Rollout     Rollout       // by rollout
	Sequence    Sequence      // by rollback
	Moves       []Move        // by disruption
	HealthHolds HealthHolds   // by healthcheck
}

// Read returns a snapshot of the named tenant, or store.ErrNotFound.
func Read(r store.Reader, name string) (*Snapshot, error) {
	s := &Snapshot{}
	var err error
	if s.Tenant, err = cloud.Tenants.Get(r, name); err != nil {
		return nil, err
	}
	children := store.Query{Prefix: cloud.SubName(name, "")}
	if s.Groups, _, err = cloud.NodeGroups.List(r, children); err != nil {
		return nil, err
	}
	if s.Patches, _, err = cloud.ConfigPatches.List(r, children); err != nil {
		return nil, err
	}
	if s.Machines, _, err = cloud.Machines.List(r, store.Query{Index: "tenant", Value: name}); err != nil {
		return nil, err
	}
	slices.SortFunc(s.Machines, CompareSlots)
	if err := s.readRecords(r); err != nil {
		return nil, err
	}
	if s.Restore, err = cloud.ActiveRestore(r, name); err != nil {
		return nil, err
	}
	return s, nil
}

func (s *Snapshot) readRecords(r store.Reader) (err error) {
	uid := s.Tenant.UID
	if r, err = record.Listed(r, uid); err != nil {
		return err
	}
	if s.Apply, err = apply.ReadRecord(r, uid); err != nil {
		return err
	}
	if s.Endpoint, err = EndpointRecord.Read(r, uid); err != nil {
		return err
	}
	if s.Bootstrap, err = BootstrapRecord.Read(r, uid); err != nil {
		return err
	}
	if s.Removals, err = RemovalsRecord.Read(r, uid); err != nil {
		return err
	}
	if s.Sequence, err = SequenceRecord.Read(r, uid); err != nil {
		return err
	}
	if s.Moves, err = MovesRecord.Read(r, uid); err != nil {
		return err
	}
	if s.HealthHolds, err = HealthHoldsRecord.Read(r, uid); err != nil {
		return err
	}
	s.Rollout, err = RolloutRecord.Read(r, uid)
	return err
}

// Load calls Read in a new read transaction.
func Load(ctx context.Context, db store.Store, name string) (s *Snapshot, err error) {
	err = db.View(ctx, func(r store.Reader) (err error) {
		s, err = Read(r, name)
		return err
	})
	return s, err
}

// Update runs f in a write transaction, with a current snapshot that f owns and may modify. It
// returns store.ErrConflict if t has been deleted or replaced by a tenant of the same name.
func Update(ctx context.Context, db store.Store, t *cloud.Tenant, f func(store.Tx, *Snapshot) error) error {
	return db.Update(ctx, func(tx store.Tx) error {
		current, err := Read(tx, t.Name)
		replaced := err == nil && current.Tenant.UID != t.UID
		if replaced || errors.Is(err, store.ErrNotFound) {
			return store.ErrConflict
		}
		if err != nil {
			return err
		}
		return f(tx, current)
	})
}

// Sources returns the sources that wake a controller, keyed by tenant name, when an object in that
// tenant's snapshot changes. Changes to records produce no events.
func Sources() []reconcile.Source { return sources(nil) }

// PopulatedSources is like [Sources], but maps the events of tenants with [PopulatedKey].
func PopulatedSources() []reconcile.Source { return sources(PopulatedKey) }

func sources(tenantKeys func(store.Event) []string) []reconcile.Source {
	return []reconcile.Source{
		{Query: store.Query{Kind: cloud.Tenants.Kind.Name}, Keys: tenantKeys},
		{Query: store.Query{Kind: cloud.NodeGroups.Kind.Name}, Keys: ParentKey},
		{Query: store.Query{Kind: cloud.ConfigPatches.Kind.Name}, Keys: ParentKey},
		{Query: store.Query{Kind: cloud.EtcdRestores.Kind.Name}, Keys: ParentKey},
		{Query: store.Query{Kind: cloud.Machines.Kind.Name}, Keys: TenantKey},
	}
}

// PopulatedKey maps an event of a tenant to its name, for controllers that have no work in a tenant
// with neither machines nor a load balancer. It ignores the events of such a tenant, except its deletion.
func PopulatedKey(e store.Event) []string {
	var status cloudv1.TenantStatus
	err := json.Unmarshal(e.Object.Status, &status)
	empty := err == nil && status.Machines.Total == 0 && status.LoadBalancerAddress == ""
	if empty && e.Type != store.Deleted {
		return nil
	}
	return []string{e.Object.Name}
}

// TenantKey maps an event to the tenant in its object's label, if there is one.
func TenantKey(e store.Event) []string {
	if tenant := e.Object.Labels[cloudv1.LabelTenant]; tenant != "" {
		return []string{tenant}
	}
	return nil
}

// ParentKey maps an event of an object named "<tenant>/<name>" to its tenant.
func ParentKey(e store.Event) []string {
	tenant, _ := cloud.SplitName(e.Object.Name)
	return []string{tenant}
}

// Inputs returns a digest that changes when the tenant's spec, node groups, config patches or load balancer address do,
// when a restore begins, replaces etcd's data or ends, and when a rotation enters another phase.
func (s *Snapshot) Inputs() string {
	text := fmt.Appendln(nil, s.Tenant.UID, s.Tenant.Generation, s.Bootstrap.RestoreUID)
	text = append(text, s.Tenant.Status.LoadBalancerAddress...)
	for _, g := range s.Groups {
		text = fmt.Appendln(text, g.UID, g.Generation, g.Deleting(), g.Annotations[cloudv1.AnnotationReplaceMachines])
	}
	for _, p := range s.Patches {
		text = fmt.Appendln(text, p.UID, p.Generation, p.Deleting())
	}
	if s.Restore != nil {
		text = fmt.Appendln(text, s.Restore.UID)
	}
	if r := s.Tenant.Status.Rotation; r != nil {
		text = fmt.Appendln(text, r.ID, r.Phase)
	}
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:8])
}

// Group returns the node group with the given unqualified name, or nil.
func (s *Snapshot) Group(name string) *cloud.NodeGroup {
	return Find(s.Groups, func(g *cloud.NodeGroup) bool { return GroupName(g) == name })
}

// Machine returns the named machine, or nil.
func (s *Snapshot) Machine(name string) *cloud.Machine {
	return Find(s.Machines, func(m *cloud.Machine) bool { return m.Name == name })
}

// At returns the machine in a slot, or nil.
func (s *Snapshot) At(slot string) *cloud.Machine {
	return Find(s.Machines, func(m *cloud.Machine) bool { return Slot(m) == slot })
}

// Members returns the machines bound to a node group.
func (s *Snapshot) Members(group string) []*cloud.Machine {
	return Filter(s.Machines, func(m *cloud.Machine) bool { return GroupOf(m) == group })
}

// ControlPlane returns the control-plane machines, including those being removed.
func (s *Snapshot) ControlPlane() []*cloud.Machine { return Filter(s.Machines, IsControlPlane) }

// Desired returns how many machines of a role the node groups specify.
func (s *Snapshot) Desired(role cloudv1.Role) (n int) {
	for _, g := range s.Groups {
		if cloud.GroupRole(g) == role && !g.Deleting() {
			n += g.Spec.Count
		}
	}
	return n
}

// InState reports whether the OpenTofu state holds any resource of m, or m was adopted.
func (s *Snapshot) InState(m *cloud.Machine) bool { return s.Apply.HasSlot(Slot(m)) || s.Configured(m) }

// Configured reports whether the OpenTofu state holds the Talos configuration of m, or m was adopted.
func (s *Snapshot) Configured(m *cloud.Machine) bool {
	return slices.Contains(s.Apply.Slots, Slot(m)) || slices.Contains(s.Bootstrap.Adopted, Slot(m))
}

// Retained reports whether m is neither deleted nor scheduled for removal.
func (s *Snapshot) Retained(m *cloud.Machine) bool {
	return !m.Deleting() && !s.Removals.Has(Slot(m))
}

// Departed reports whether m is an unreachable machine that has been removed from etcd. It stays
// bound until it can be reset, but no other operation waits for it.
func (s *Snapshot) Departed(m *cloud.Machine) bool {
	r := s.Removals.Of(Slot(m))
	return r != nil && r.LeftEtcd && !r.HoldsLock && Disconnected(m)
}

// RetiredSecrets returns the digests of the secrets that rotations have replaced.
func (s *Snapshot) RetiredSecrets() []string {
	if r := s.Tenant.Status.Rotation; r != nil {
		return r.Retired
	}
	return nil
}

// ErrPaused explains why a change to a paused tenant does not start.
var ErrPaused = errors.New("the tenant is paused; set spec.paused to false to resume")

// Paused reports whether changes to machines must not start. A deleted tenant ignores spec.paused:
// it is paused only if it was deleted with keepCluster.
func (s *Snapshot) Paused() bool {
	if cloud.KeepsCluster(s.Tenant) {
		return true
	}
	return s.Tenant.Spec.Paused && !s.Tenant.Deleting()
}

// InRollout reports whether rolling changes apply to m. A machine that lost its configuration gets
// it back from package join instead. A deleted machine that is queued behind another removal
// finishes its current step, because that removal waits for the step.
func (s *Snapshot) InRollout(m *cloud.Machine) bool {
	if !s.Configured(m) || m.Status.Maintenance || s.Removals.Has(Slot(m)) || s.Group(GroupOf(m)) == nil {
		return false
	}
	step := s.Rollout.StepOf(m.Name)
	return !m.Deleting() || step.Active()
}

// FreeSlots returns the lowest unoccupied slots of g, one for each machine that it is missing.
func (s *Snapshot) FreeSlots(g *cloud.NodeGroup) (free []string) {
	if g.Deleting() {
		return nil
	}
	used := map[string]bool{}
	for _, vm := range s.Removals.Abandoned {
		used[vm.Slot] = true
	}
	missing := g.Spec.Count
	for _, m := range s.Members(GroupName(g)) {
		used[Slot(m)] = true
		if s.Retained(m) {
			missing--
		}
	}
	for i := 0; len(free) < missing; i++ {
		if slot := slotKey(GroupName(g), i); !used[slot] && !s.Removals.Has(slot) {
			free = append(free, slot)
		}
	}
	return free
}

// UntrackedSlots returns the slots of a group for which a run may have created a machine without
// recording it in the state.
func (s *Snapshot) UntrackedSlots(group string) []string {
	return Filter(s.Apply.DirtySlots, func(slot string) bool {
		return SlotGroup(slot) == group && !s.Apply.HasSlot(slot) && s.At(slot) == nil
	})
}

// MayHaveResources reports whether any run may have created something for a group.
func (s *Snapshot) MayHaveResources(group string) bool {
	slots := slices.Concat(s.Apply.Slots, s.Apply.DirtySlots)
	for _, m := range s.Apply.Provisioned {
		slots = append(slots, m.Slot)
	}
	return slices.ContainsFunc(slots, func(slot string) bool { return SlotGroup(slot) == group })
}

// Provisioners returns, by group name, the modules of the groups whose provider creates machines.
func (s *Snapshot) Provisioners(modules *provider.Registry) map[string]provider.Provisioner {
	out := map[string]provider.Provisioner{}
	for _, g := range s.Groups {
		if m, ok := modules.Provisioner(g.Spec.ProviderClass); ok {
			out[GroupName(g)] = m
		}
	}
	return out
}

// AwaitsSettings returns the settings that g's provider lacks to create its first machine, or "".
// Such a group is left out of applies, so that it does not hold up the others.
func (s *Snapshot) AwaitsSettings(g *cloud.NodeGroup, modules *provider.Registry) string {
	name := GroupName(g)
	m, ok := modules.Provisioner(g.Spec.ProviderClass)
	if !ok || len(s.UntrackedSlots(name)) > 0 ||
		slices.ContainsFunc(s.Apply.Provisioned, func(p apply.ProvisionedMachine) bool { return SlotGroup(p.Slot) == name }) {
		return ""
	}
	claim, _ := m.Claim(g.Spec.ProviderConfig) // Rendering reports the error.
	return claim.Incomplete
}

// Find returns the first element that matches, or nil.
func Find[T any](list []*T, match func(*T) bool) *T {
	if i := slices.IndexFunc(list, match); i >= 0 {
		return list[i]
	}
	return nil
}

// Filter returns a new slice of the elements that match.
func Filter[T any](list []T, match func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(list), func(v T) bool { return !match(v) })
}

// ExtraPatches are patches that follow those of the user, by the name of the node group or machine.
type ExtraPatches struct {
	Groups, Machines map[string]string
}

// WithPatches returns a shallow copy of s with the extra patches, or s if extra is nil.
// The copy is for generating configurations, and must not be stored.
func (s *Snapshot) WithPatches(extra *ExtraPatches) *Snapshot {
	if extra == nil {
		return s
	}
	copied := *s
	copied.Groups = slices.Clone(s.Groups)
	for i, g := range s.Groups {
		if patch, ok := extra.Groups[GroupName(g)]; ok {
			patched := *g
			patched.Spec.ConfigPatches = append(slices.Clip(g.Spec.ConfigPatches), cloudv1.InlinePatch{Patch: patch})
			copied.Groups[i] = &patched
		}
	}
	copied.Patches = slices.Clone(s.Patches)
	for machine, patch := range extra.Machines {
		p := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{TargetMachine: machine, Patch: patch}}
		p.Name = "~" // sorts after every valid name
		copied.Patches = append(copied.Patches, p)
	}
	return &copied
}
