package cloud

import (
	"fmt"
	"uuid"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
)

// MachineChange holds the inputs for validating a machine. Old is nil on create.
type MachineChange struct{ New, Old *Machine }

// Validate returns all errors in the spec. An unchanged spec is always valid.
func (c MachineChange) Validate() field.ErrorList {
	path := field.NewPath("spec", "managementAddress")
	address := c.New.Spec.ManagementAddress
	switch {
	case c.Old != nil && address == c.Old.Spec.ManagementAddress:
		return nil
	case c.Old != nil && Assigned(c.Old) && c.Old.Status.Role != "" && c.Old.Status.Hardware.Identity().IsZero():
		return field.ErrorList{field.Forbidden(path, fmt.Sprintf(
			"cannot be changed while the machine belongs to tenant %q, because it has no UUID or MAC address to recognize it by", c.Old.Labels[cloudv1.LabelTenant]))}
	case address == "":
		return field.ErrorList{field.Required(path, "the address of the machine's Talos API, such as 10.0.0.9:50000")}
	}
	if _, err := cloudv1.ParseMachineAddress(address); err != nil {
		return field.ErrorList{field.Invalid(path, resource.Truncate(address), err.Error())}
	}
	return nil
}

// ValidateMachineName checks that name is a canonical UUID.
func ValidateMachineName(name string, path *field.Path) field.ErrorList {
	if id, err := uuid.Parse(name); err != nil || id.String() != name {
		return field.ErrorList{field.Invalid(path, resource.Truncate(name), "must be a lowercase UUID; omit it to generate one")}
	}
	return nil
}

// Assigned reports whether the machine belongs to a tenant.
func Assigned(m *Machine) bool { return m.Labels[cloudv1.LabelTenant] != "" }
