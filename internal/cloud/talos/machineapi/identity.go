package machineapi

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/cosi-project/runtime/pkg/state"
	"github.com/siderolabs/talos/pkg/machinery/resources/hardware"
	"github.com/siderolabs/talos/pkg/machinery/resources/network"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// WrongMachineError means that another machine than the expected one has an address. It matches
// [ErrUnreachable], because the expected machine was not reached.
type WrongMachineError struct{ Want, Got cloudv1.Identity }

func (e *WrongMachineError) Error() string {
	return fmt.Sprintf("another machine has this address: found %s, expected %s", e.Got, e.Want)
}

// Unwrap returns ErrUnreachable.
func (e *WrongMachineError) Unwrap() error { return ErrUnreachable }

// Verify returns a [*WrongMachineError] unless the machine has the given identity. The result holds
// for later calls only if the client was created with [Dialer.Once].
func (c *Client) Verify(ctx context.Context, want cloudv1.Identity) error {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	return c.classify(ctx, "verify identity", Verify(ctx, c.cosi, want))
}

// Verify is like [Client.Verify] for the resource API of any Talos client.
func Verify(ctx context.Context, resources state.CoreState, want cloudv1.Identity) error {
	if want.IsZero() {
		return nil
	}
	var h cloudv1.Hardware
	if err := readIdentity(ctx, resources, &h); err != nil {
		return err
	}
	if got := h.Identity(); !want.Matches(got) {
		return &WrongMachineError{Want: want, Got: got}
	}
	return nil
}

func (c *Client) readSystem(ctx context.Context, o *Observation) error {
	return readIdentity(ctx, c.cosi, &o.Hardware)
}

func readIdentity(ctx context.Context, resources state.CoreState, h *cloudv1.Hardware) error {
	system, err := safe.StateGetByID[*hardware.SystemInformation](ctx, resources, hardware.SystemInformationID)
	if err == nil {
		h.UUID = strings.ToLower(system.TypedSpec().UUID)
	} else if !state.IsNotFoundError(err) { // Some boards have no SMBIOS.
		return err
	}
	links, err := safe.StateListAll[*network.LinkStatus](ctx, resources)
	if err != nil {
		return err
	}
	for link := range links.All() {
		// The current address is unsuitable: bonding changes it, and some drivers randomize it.
		if spec := link.TypedSpec(); spec.Physical() && slices.ContainsFunc(spec.PermanentAddr, func(b byte) bool { return b != 0 }) {
			h.MACAddresses = append(h.MACAddresses, spec.PermanentAddr.String())
		}
	}
	slices.Sort(h.MACAddresses)
	h.MACAddresses = slices.Compact(h.MACAddresses)
	return nil
}
