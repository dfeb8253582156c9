package vms

import (
	"context"
	"fmt"
	"net/http"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type moveInput struct {
	Name string `path:"name" doc:"The name of the virtual machine that gets the address."`
	Body atlasv1.AddressMove
}

type moveOutput struct{ Body atlasv1.AddressMoveResult }

// ChangeValidator validates the change of a VM against objects that this package does not know.
type ChangeValidator func(r store.Reader, old, vm *atlas.VM) (field.ErrorList, error)

// RegisterAddressMove adds the route that moves a public address. s must audit its changes.
func RegisterAddressMove(api *rest.API, s store.Store, validate ChangeValidator) {
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: vmPath + "/move-address", ID: "move-address", Access: rest.Edit, Tags: []string{"Virtual machines"},
		Summary:     "Give a virtual machine the public address of another",
		Description: "Changes the specs of both VMs in one transaction. An address from a pool becomes a reserved address.",
	}, func(ctx context.Context, in *moveInput) (*moveOutput, error) {
		var out moveOutput
		err := s.Update(ctx, func(tx store.Tx) (err error) {
			out.Body, err = moveAddress(tx, in.Body.From, in.Name, validate)
			return err
		})
		return &out, err
	})
}

// moveAddress makes target ask for the address of source, and source for none.
func moveAddress(tx store.Tx, source, target string, validate ChangeValidator) (result atlasv1.AddressMoveResult, _ error) {
	if source == "" || source == target {
		return result, rest.Invalid(rest.Cause{Field: "from", Message: "must name another VM"})
	}
	to, err := atlas.VMs.Get(tx, target)
	if err != nil {
		return result, fmt.Errorf("virtual machine %q: %w", resource.Truncate(target), err)
	}
	from, err := atlas.VMs.Get(tx, source)
	if err != nil {
		return result, fmt.Errorf("virtual machine %q: %w", resource.Truncate(source), err)
	}
	if err := checkMove(tx, from, to); err != nil {
		return result, err
	}
	result.Address = from.Status.PublicIPv4
	result.ReservedAddress = from.Spec.Network.ReservedAddress
	if result.ReservedAddress == "" {
		result.Created = true
		if result.ReservedAddress, err = addresses.ReserveHeld(tx, from); err != nil {
			return result, err
		}
	}
	if err := requestAddress(tx, from, addresses.Source{}, validate); err != nil {
		return result, err
	}
	return result, requestAddress(tx, to, addresses.Source{Reserved: result.ReservedAddress}, validate)
}

// checkMove returns a conflict unless from has an address to give, and to could use it at once.
func checkMove(r store.Reader, from, to *atlas.VM) error {
	settled, err := addresses.AsRequested(r, from)
	state := to.Status.State
	switch {
	case err != nil:
		return err
	case !from.Status.PublicIPv4.IsValid():
		return rest.Conflict("VM %s has no public address", from.Name)
	case !settled:
		return rest.Conflict(`the address of VM %s is already being changed; see "freehold describe vm %[1]s"`, from.Name)
	case state != atlasv1.StateRunning && state != atlasv1.StatePaused && state != atlasv1.StateStopped:
		return rest.Conflict(`VM %s cannot take the address in the state %q; see "freehold describe vm %[1]s"`, to.Name, state)
	}
	return nil
}

// requestAddress stores a copy of old that asks for an address from source.
func requestAddress(tx store.Tx, old *atlas.VM, source addresses.Source, validate ChangeValidator) error {
	if old.Deleting() {
		return rest.Conflict("VM %s is being deleted", old.Name)
	}
	ready := atlas.ReadyCondition(old.Status.Readiness)
	if ready.Reason == reasonDiffers {
		return rest.Conflict("VM %s: %s", old.Name, ready.Message)
	}
	vm := *old
	source.Request(&vm.Spec.Network)
	errs, err := addresses.AdmitChange(tx, old, &vm)
	if err == nil && len(errs) == 0 {
		errs, err = validate(tx, old, &vm)
	}
	if err != nil {
		return fmt.Errorf("validate VM %s: %w", vm.Name, err)
	}
	if len(errs) > 0 {
		return rest.Conflict("VM %s: %s", vm.Name, errs.ToAggregate())
	}
	return atlas.VMs.Update(tx, &vm)
}
