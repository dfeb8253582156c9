// Package migrations moves VMs between hosts. It defines the Migration kind, the controller that
// drives each migration on its destination, and the controller that drains hosts.
//
// While a VM's status.migration is set, only this package changes the VM's host and reservations.
// A Pending migration has not set that field yet, and holds no reservation.
package migrations

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

type change = resource.Change[atlasv1.MigrationSpec, atlasv1.MigrationStatus]

// Definition defines the Migration kind.
func Definition() *resource.Definition[atlasv1.MigrationSpec, atlasv1.MigrationStatus] {
	return &resource.Definition[atlasv1.MigrationSpec, atlasv1.MigrationStatus]{
		Info: &resource.Info{
			Kind: "Migration", Singular: "migration", Plural: "migrations",
			Description:   "A migration moves a VM to another host. Deleting it cancels it, unless the VM already runs there.",
			Storage:       atlas.Migrations.Kind,
			Manifests:     meta.ManifestRules{Reason: "they are one-time requests"},
			Verbs:         []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			NewestFirst:   true,
			Finalizers:    []string{atlasv1.Finalizer},
			ManagedLabels: []string{atlasv1.LabelReason},
			Conditions:    []string{atlasv1.ConditionLive},
			Health:        summary.Rules{reasonCanceled: meta.HealthIdle},
			Columns: []meta.Column{
				{Name: "VM", JSONPath: "{.spec.virtualMachine}"},
				{Name: "SOURCE", JSONPath: "{.status.source}"},
				{Name: "DESTINATION", JSONPath: "{.status.destination}"},
				{Name: "MODE", JSONPath: "{.status.mode}"},
				{Name: "PHASE", JSONPath: "{.status.phase}"},
				{Name: "COPIED", JSONPath: "{.status.progress.bytes}", Format: meta.FormatBytes},
				{Name: "TOTAL", JSONPath: "{.status.progress.totalBytes}", Format: meta.FormatBytes},
				{Name: "DOWNTIME-MS", JSONPath: "{.status.downtimeMS}"},
				{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`, Wide: true},
			},
		},
		GenerateName: func(c *change) (string, error) { return generateName(c.Input.Spec.VirtualMachine), nil },
		Summarize:    func(m *atlasv1.Migration, s *meta.Summary) { atlas.SummarizeProgress(m.Status.Progress, s) },
		Default: func(_ context.Context, c *change) error {
			c.New.Spec.Mode = cmp.Or(c.New.Spec.Mode, atlasv1.MigrationLive)
			return nil
		},
		Validate: validate,
	}
}

// generateName returns a name for a migration of vm. The name is valid even if vm is not a valid name,
// so that validation reports only the error in the spec.
func generateName(vm string) string {
	if len(new(resource.Info).CheckName(vm)) > 0 {
		vm = "vm"
	}
	const maxPrefix, suffixLength = 54, 8 // with the hyphen, at most 63 characters
	return vm[:min(len(vm), maxPrefix)] + "-" + strings.ToLower(rand.Text()[:suffixLength])
}

func validate(c *change) (errs field.ErrorList, err error) {
	spec, path := c.New.Spec, field.NewPath("spec")
	if c.Old != nil {
		if spec != c.Old.Spec {
			errs = append(errs, field.Forbidden(path, "cannot be changed; delete the migration and create another"))
		}
		if active(c.Old) && !slices.Contains(c.New.Finalizers, atlasv1.Finalizer) {
			errs = append(errs, field.Forbidden(field.NewPath("metadata", "finalizers"),
				"the hosts have locked the VM; if one of them is permanently lost, delete it with force"))
		}
		return errs, nil
	}
	if modes := []string{atlasv1.MigrationAuto, atlasv1.MigrationLive, atlasv1.MigrationCold}; !slices.Contains(modes, spec.Mode) {
		errs = append(errs, field.NotSupported(path.Child("mode"), resource.Truncate(spec.Mode), modes))
	}
	if n := spec.ThroughputMiBps; n < 0 || n > metalv1.MaxMigrationMiBps {
		errs = append(errs, field.Invalid(path.Child("throughputMiBps"), n, fmt.Sprintf("must be between 0 and %d", metalv1.MaxMigrationMiBps)))
	}
	vm, vmErr := atlas.Lookup(c.Tx, atlas.VMs, spec.VirtualMachine)
	host, hostErr := atlas.Lookup(c.Tx, atlas.Hosts, spec.Host)
	if err := cmp.Or(vmErr, hostErr); err != nil {
		return nil, err
	}
	switch {
	case spec.VirtualMachine == "":
		errs = append(errs, field.Required(path.Child("virtualMachine"), ""))
	case vm == nil:
		errs = append(errs, field.NotFound(path.Child("virtualMachine"), resource.Truncate(spec.VirtualMachine)))
	}
	switch {
	case spec.Host == "":
	case host == nil:
		errs = append(errs, field.NotFound(path.Child("host"), resource.Truncate(spec.Host)))
	case vm != nil && vm.Status.Host == spec.Host && vm.Status.Migration == "":
		errs = append(errs, field.Invalid(path.Child("host"), spec.Host, "the VM is already on this host"))
	}
	if len(errs) > 0 {
		return errs, nil
	}
	c.New.Status = pendingStatus(vm)
	return nil, admit(c.Tx, vm)
}

// admit checks that a user may migrate vm, and cancels its automatic migration if that is Pending.
func admit(tx store.Tx, vm *atlas.VM) error {
	if problem := immovable(vm); problem != "" {
		return rest.Conflict("cannot migrate VM %q: it %s", vm.Name, problem)
	}
	other, err := Unfinished(tx, vm)
	switch {
	case other == nil:
		return err
	case other.Status.Phase != atlasv1.MigrationPending || !automatic(other):
		return rest.Conflict("cannot migrate VM %q: migration %q has not finished; wait for it, or delete it", vm.Name, other.Name)
	}
	fail(&other.Status, reasonCanceled, "replaced by a manual migration")
	return atlas.Migrations.Update(tx, other)
}

// immovable returns why vm cannot be migrated, as a phrase such as "is being deleted", or "".
func immovable(vm *atlas.VM) string {
	switch {
	case vm.Deleting():
		return "is being deleted"
	case vm.Status.State == atlasv1.StateLost:
		return fmt.Sprintf(`is lost; see "freehold describe vm %s"`, vm.Name)
	case atlas.AwaitsRecovery(vm):
		return "is failing over"
	case vm.Status.Host == "":
		return "has not been placed on a host yet"
	}
	return ""
}

// Start creates a migration of vm on the server's own behalf, unless vm has an unfinished one. reason
// is a value of [atlasv1.LabelReason]. The migration stays Pending until the move is safe for the
// VM's group, and backs off after earlier failures, so Start may be called on every reconcile.
func Start(tx store.Tx, vm *atlas.VM, reason string) error {
	if m, err := Unfinished(tx, vm); m != nil || err != nil {
		return err
	}
	return atlas.Migrations.Create(tx, newMigration(vm, reason))
}

func newMigration(vm *atlas.VM, reason string) *atlas.Migration {
	mode := atlasv1.MigrationAuto
	if reason == atlasv1.ReasonResize {
		mode = atlasv1.MigrationLive // Changing the size of a VM does not approve a reboot.
	}
	return &atlas.Migration{
		Name: generateName(vm.Name), Finalizers: []string{atlasv1.Finalizer}, Labels: map[string]string{atlasv1.LabelReason: reason},
		Spec:   atlasv1.MigrationSpec{VirtualMachine: vm.Name, Mode: mode},
		Status: pendingStatus(vm),
	}
}

func pendingStatus(vm *atlas.VM) atlasv1.MigrationStatus {
	s := atlasv1.MigrationStatus{Source: vm.Status.Host, VirtualMachineID: atlas.MetalID(&vm.Metadata),
		ObservedGeneration: 1} // the spec never changes
	report(&s, atlasv1.MigrationPending, "waiting to start")
	return s
}

// automatic reports whether the server created m.
func automatic(m *atlas.Migration) bool { return m.Labels[atlasv1.LabelReason] != "" }

// active reports whether m holds its VM and a reservation.
func active(m *atlas.Migration) bool {
	return m.Status.Phase != atlasv1.MigrationPending && !m.Status.Phase.Done()
}

// History returns the stored migrations of vm, newest first.
func History(r store.Reader, vm *atlas.VM) ([]*atlas.Migration, error) {
	list, _, err := atlas.Migrations.List(r, store.Query{Index: atlas.ByVM, Value: vm.Name, NewestFirst: true})
	id := atlas.MetalID(&vm.Metadata)
	return slices.DeleteFunc(list, func(m *atlas.Migration) bool { return m.Status.VirtualMachineID != id }), err
}

// Unfinished returns the migration of vm that has not ended, or nil. Its Ready condition reports what
// it is waiting for.
func Unfinished(r store.Reader, vm *atlas.VM) (*atlas.Migration, error) {
	list, err := History(r, vm)
	for _, m := range list {
		if !m.Status.Phase.Done() {
			return m, nil
		}
	}
	return nil, err
}

// Reasons of a failure.
const (
	reasonFailed   = "Failed"
	reasonCanceled = "Canceled"
	reasonHostLost = "HostLost"
)

// report sets the phase and explains it in the Ready condition.
func report(s *atlasv1.MigrationStatus, phase atlasv1.MigrationPhase, message string) {
	s.Phase = phase
	atlas.SetCondition(&s.Readiness, meta.ConditionReady, phase == atlasv1.MigrationCompleted, string(phase), message)
}

func fail(s *atlasv1.MigrationStatus, reason, message string) {
	report(s, atlasv1.MigrationFailed, message)
	atlas.SetCondition(&s.Readiness, meta.ConditionStalled, true, reason, message)
}
