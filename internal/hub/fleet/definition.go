package fleet

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/subtle"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

// MaxValues limits the number of secrets, and that of fleet variables.
const MaxValues = 2000

type (
	valueChange     = resource.Change[hubv1.FleetValueSpec, hubv1.FleetValueStatus]
	valueDefinition = resource.Definition[hubv1.FleetValueSpec, hubv1.FleetValueStatus]
)

// Secrets defines the Secret kind. It uses v only in hooks.
func Secrets(v *Values) resource.Kind {
	d := define(v, hubv1.KindSecret)
	d.Singular, d.Plural = "secret", "secrets"
	d.Description = "A secret is a write-only value that streams use as ${secret:NAME}. " +
		"The server stores it encrypted, and sends it only to the nodes that it selects."
	d.Redact = func(spec *hubv1.FleetValueSpec) { spec.Value = nil }
	d.Export = func(_ store.Reader, _ *storedValue, e *resource.Export) error {
		e.Lacks("spec.value")
		return nil
	}
	return d
}

// Variables defines the FleetVariable kind. It uses v only in hooks.
func Variables(v *Values) resource.Kind {
	d := define(v, hubv1.KindFleetVariable)
	d.Singular, d.Plural = "fleet-variable", "fleet-variables"
	d.Description = "A fleet variable is a value that the streams of the selected nodes use as ${NAME}. Every user can read it."
	d.Manifests.Reproducible = true
	d.Columns = append(d.Columns, meta.Column{Name: "VALUE", JSONPath: "{.spec.value}"})
	d.Export = func(_ store.Reader, stored *storedValue, e *resource.Export) error {
		value, _ := e.Spec["value"].(string)
		e.NoteCredential("spec.value", stored.Spec.Name+"="+value)
		return nil
	}
	return d
}

const readyPath = `.status.conditions[?(@.type=="Ready")]`

func define(v *Values, kind hubv1.ValueKind) *valueDefinition {
	return &valueDefinition{
		Info: &resource.Info{
			Kind:         string(kind),
			Loss:         "nodes remove the value, and streams that need it cannot start again",
			Storage:      storage(kind).Kind,
			Manifests:    meta.ManifestRules{Exported: true, Order: -1, LocalFields: []string{"restarts"}, FileFields: []string{"value"}},
			Verbs:        []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			NoFinalizers: true,
			Conditions:   []string{hubv1.ConditionConflict},
			Health: summary.Rules{
				reasonNoNodes: meta.HealthIdle, reasonDiverged: meta.HealthWarning,
				reasonUnconfirmedLabels: meta.HealthWarning, hubv1.ConditionConflict: meta.HealthWarning,
				reasonUnverified: meta.HealthWarning, reasonRestartHalted: meta.HealthWarning,
			},
			Columns: []meta.Column{
				{Name: "USED-AS", JSONPath: "{.spec.name}"},
				{Name: "SELECTOR", JSONPath: "{.spec.selector}", Default: "<all>"},
				{Name: "NODES", JSONPath: "{.status.nodes.current}/{.status.nodes.selected}"},
				{Name: "STATE", JSONPath: "{" + readyPath + ".reason}"},
				{Name: "PRIORITY", JSONPath: "{.spec.priority}", Default: "0", Wide: true},
				{Name: "MESSAGE", JSONPath: "{" + readyPath + ".message}", Wide: true},
			},
		},
		Default: func(_ context.Context, c *valueChange) error {
			defaultValue(v, kind, c)
			return nil
		},
		Validate: func(c *valueChange) (field.ErrorList, error) {
			if errs := validateValue(kind, c); len(errs) > 0 {
				return errs, nil
			}
			return validateTotals(kind, c)
		},
		AfterWrite: func(ctx context.Context, c *valueChange) error { return v.afterWrite(ctx, kind, c) },
	}
}

// afterWrite updates the hold and the rotation of an object.
func (v *Values) afterWrite(ctx context.Context, kind hubv1.ValueKind, c *valueChange) error {
	tx := c.Tx.Tx
	if err := invalidateCatalog(tx); err != nil {
		return err
	}
	switch {
	case c.IsDelete():
		return withdraw(tx, rotatedValue(kind, c.Old))
	case c.New.Spec.Restarts != oldSpec(c).Restarts:
		if err := beginHold(kind, c); err != nil {
			return err
		}
		return v.restartUsers(ctx, tx, rotatedValue(kind, c.New), &c.Input.Spec)
	case c.Old != nil && c.Old.Status.Version == c.New.Status.Version:
		return reselectHold(kind, c)
	case c.Input.Spec.Delivery == hubv1.DeliveryStaged:
		return beginHold(kind, c)
	case c.Old != nil:
		return withdraw(tx, rotatedValue(kind, c.New))
	}
	return nil
}

func oldSpec(c *valueChange) hubv1.FleetValueSpec {
	if c.Old == nil {
		return hubv1.FleetValueSpec{}
	}
	return c.Old.Spec
}

// defaultValue completes c.New, and converts its value to the stored form. Applying a manifest again
// changes nothing.
func defaultValue(v *Values, kind hubv1.ValueKind, c *valueChange) {
	spec, old := &c.New.Spec, oldSpec(c)
	spec.Name = cmp.Or(spec.Name, old.Name, c.Name)
	if spec.Restarts >= 0 { // leave a negative value for validation to reject
		spec.Restarts = max(spec.Restarts, old.Restarts)
	}
	spec.RestartWith, spec.Delivery = nil, ""
	// A dry run is not audited, so it must not reveal whether a guess is right.
	conceal := c.DryRun && kind == hubv1.KindSecret
	changed := spec.Value != nil && (conceal || !v.hasValue(kind, c.Old, *spec.Value))
	if changed {
		spec.Value = new(v.seal(kind, c.Name, *spec.Value))
	} else {
		spec.Value = old.Value
	}
	if changed || spec.Restarts != old.Restarts {
		status := &c.New.Status
		status.Version = rand.Text()
		status.SetAt = time.Now().UTC()
		status.Unverified = false
		status.Nodes.Current = 0
		status.Nodes.Overridden = 0
		status.Conditions = []meta.Condition{
			{Type: meta.ConditionReady, Status: meta.ConditionFalse, Reason: meta.ReasonReconciling, LastTransitionTime: status.SetAt},
		}
	}
}

// hasValue reports whether stored, which may be nil or damaged, has the given value.
func (v *Values) hasValue(kind hubv1.ValueKind, stored *storedValue, value string) bool {
	if stored == nil {
		return false
	}
	current, err := v.unseal(kind, stored)
	return err == nil && subtle.ConstantTimeCompare([]byte(current), []byte(value)) == 1
}

func validateValue(kind hubv1.ValueKind, c *valueChange) (errs field.ErrorList) {
	spec := &c.New.Spec
	path := field.NewPath("spec")
	if err := kind.ValidateName(spec.Name); err != nil {
		errs = append(errs, field.Invalid(path.Child("name"), resource.Truncate(spec.Name), err.Error()))
	} else if c.Old != nil && spec.Name != c.Old.Spec.Name {
		errs = append(errs, field.Forbidden(path.Child("name"), "is immutable; create another object"))
	}
	errs = append(errs, hub.ValidateSelector(spec.Selector, path.Child("selector"))...)
	if spec.Restarts < 0 {
		errs = append(errs, field.Invalid(path.Child("restarts"), spec.Restarts, "must not be negative"))
	}
	deliveries := []hubv1.ValueDelivery{hubv1.DeliveryStaged, hubv1.DeliveryImmediate}
	if d := c.Input.Spec.Delivery; d != "" && !slices.Contains(deliveries, d) {
		errs = append(errs, field.NotSupported(path.Child("delivery"), resource.Truncate(string(d)), deliveries))
	}
	if spec.Value == nil {
		errs = append(errs, field.Required(path.Child("value"), ""))
	}
	restartsUnverified := c.Old != nil && c.Old.Status.Unverified && spec.Restarts > c.Old.Spec.Restarts
	if restartsUnverified && c.Input.Spec.Value == nil {
		errs = append(errs, field.Required(path.Child("value"), "a restart would send the stored value, which comes from a backup and may be out of date"))
	}
	if given := c.Input.Spec.Value; given != nil {
		if err := kind.ValidateValue(*given); err != nil {
			errs = append(errs, field.Invalid(path.Child("value"), field.OmitValueType{}, err.Error()))
		}
	}
	return errs
}

// validateTotals limits the number of objects, and the size of the variables that any node can get.
func validateTotals(kind hubv1.ValueKind, c *valueChange) (field.ErrorList, error) {
	all, total, err := storage(kind).List(c.Tx, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list objects of kind %s: %w", kind, err)
	}
	if c.Old == nil && total >= MaxValues {
		return nil, rest.Conflict("there are already %d objects of kind %s; delete one first", MaxValues, kind)
	}
	if kind == hubv1.KindSecret {
		return nil, nil
	}
	largest := map[string]int{c.New.Spec.Name: len(*c.New.Spec.Value)}
	for _, other := range all {
		if other.Name != c.Name {
			largest[other.Spec.Name] = max(largest[other.Spec.Name], len(*other.Spec.Value))
		}
	}
	sum := 0
	for name, size := range largest {
		sum += len(name) + size
	}
	if sum > hubv1.MaxVariablesSum {
		message := fmt.Sprintf("the names of all fleet variables, and the largest value of each, must total at most %d KiB", hubv1.MaxVariablesSum>>10)
		return field.ErrorList{field.Forbidden(field.NewPath("spec", "value"), message)}, nil
	}
	return nil, nil
}
