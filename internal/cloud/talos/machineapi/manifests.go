package machineapi

import (
	"context"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/siderolabs/talos/pkg/machinery/resources/k8s"
)

// Manifests returns the objects of a control-plane machine's bootstrap manifests, including the
// inline and extra manifests. They contain secrets.
func (c *Client) Manifests(ctx context.Context) (objects []map[string]any, err error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	list, err := safe.StateListAll[*k8s.Manifest](ctx, c.cosi)
	if err != nil {
		return nil, c.classify(ctx, "list manifests", err)
	}
	for m := range list.All() {
		for _, item := range m.TypedSpec().Items {
			objects = append(objects, item.Object)
		}
	}
	return objects, nil
}
