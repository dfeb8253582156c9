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

// WrongMachineError means that an unexpected machine responded at an address. It matches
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
	return c.classify(ctx, "verify identity", c.verify(ctx, want))
}

func (c *Client) verify(ctx context.Context, want cloudv1.Identity) error {
	if want.IsZero() {
		return nil
	}
	var h cloudv1.Hardware
	if err := c.readIdentity(ctx, &h); err != nil {
		return err
	}
	if got := h.Identity(); !want.Matches(got) {
		return &WrongMachineError{Want: want, Got: got}
	}
	return nil
}

func (c *Client) readSystem(ctx context.Context, o *Observation) error {
	return c.readIdentity(ctx, &o.Hardware)
}

func (c *Client) readIdentity(ctx context.Context, h *cloudv1.Hardware) error {
	system, err := safe.StateGetByID[*hardware.SystemInformation](ctx, c.cosi, hardware.SystemInformationID)
	if err == nil {
		h.UUID = strings.ToLower(system.TypedSpec().UUID)
	} else if !state.IsNotFoundError(err) { // Some boards have no SMBIOS.
		return err
	}
	links, err := safe.StateListAll[*network.LinkStatus](ctx, c.cosi)
	if err != nil {
		return err
	}
	for link := range links.All() {
		// Use the permanent MAC address. Bonding changes the current one, and some drivers randomize it.
		if spec := link.TypedSpec(); spec.Physical() && slices.ContainsFunc(spec.PermanentAddr, func(b byte) bool { return b != 0 }) {
			h.MACAddresses = append(h.MACAddresses, spec.PermanentAddr.String())
		}
	}
	slices.Sort(h.MACAddresses)
	h.MACAddresses = slices.Compact(h.MACAddresses)
	return nil
}
