package ledger

import (
	"fmt"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// CheckProtection returns a [resource.ProtectedError] if node or one of its streams is protected.
func CheckProtection(r store.Reader, node *hub.Node) error {
	if meta.Protected(node.Annotations) {
		return resource.ProtectedError("Node " + node.Name)
	}
	streams, err := r.List(store.Query{Kind: hub.Streams.Kind.Name, Prefix: hubv1.StreamName(node.Name, "")})
	if err != nil {
		return fmt.Errorf("list the streams of node %s: %w", node.Name, err)
	}
	for _, s := range streams.Objects {
		if err := checkStreamProtection(s.Name, s.Annotations); err != nil {
			return err
		}
	}
	return nil
}

func checkStreamProtection(name string, annotations map[string]string) error {
	if meta.Protected(annotations) {
		return resource.ProtectedError("Stream " + name)
	}
	return nil
}
