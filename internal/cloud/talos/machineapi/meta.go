package machineapi

import (
	"context"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/cosi-project/runtime/pkg/state"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/meta"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
)

// markerKey is one of the keys in the META partition that Talos reserves for its users.
const markerKey = meta.UserReserved3

// Marker returns the text that [Client.SetMarker] last stored on the machine, or "".
func (c *Client) Marker(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	key, err := safe.StateGetByID[*runtime.MetaKey](ctx, c.cosi, runtime.MetaKeyTagToID(markerKey))
	if state.IsNotFoundError(err) {
		return "", nil
	}
	if err != nil {
		return "", c.classify(ctx, "read META", err)
	}
	return key.TypedSpec().Value, nil
}

// SetMarker stores a short text in the machine's META partition. It survives reboots, upgrades and
// resets, and has no effect on Talos.
func (c *Client) SetMarker(ctx context.Context, text string) error {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.MetaWrite(ctx, &machinepb.MetaWriteRequest{Key: markerKey, Value: []byte(text)}))
	return c.classify(ctx, "write META", err)
}
