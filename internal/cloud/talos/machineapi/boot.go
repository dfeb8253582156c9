package machineapi

import "context"

// Boot identifies a configured machine's current boot and its status.
type Boot struct {
	ID string
	Status
}

// BootID returns the kernel's boot ID of a configured machine. Only ctx limits the call.
func (c *Client) BootID(ctx context.Context) (string, error) {
	var o Observation
	err := c.readBootID(ctx, &o)
	return o.BootID, c.classify(ctx, "get boot ID", err)
}

// Boot returns the machine's boot ID and status.
func (c *Client) Boot(ctx context.Context) (Boot, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	var o Observation
	err := c.readBootID(ctx, &o)
	if err == nil {
		o.Status, err = c.status(ctx)
	}
	return Boot{o.BootID, o.Status}, c.classify(ctx, "get boot ID", err)
}
