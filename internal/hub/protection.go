package hub

import (
	"fmt"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// ProtectedError rejects the removal of an object that has [meta.AnnotationProtected].
type ProtectedError struct{ Object meta.ObjectReference }

func (e *ProtectedError) Error() string {
	return fmt.Sprintf("%s is protected and would be lost; to proceed, remove its annotation %s", e.Object, meta.AnnotationProtected)
}

// CheckProtection returns a [ProtectedError] if node or one of its streams is protected.
func CheckProtection(r store.Reader, node *Node) error {
	if meta.Protected(node.Annotations) {
		return &ProtectedError{meta.ObjectReference{Kind: "Node", Name: node.Name}}
	}
	prefix := hubv1.StreamName(node.Name, "")
	streams, err := r.List(store.Query{Kind: Streams.Kind.Name, Prefix: prefix})
	if err != nil {
		return fmt.Errorf("list the streams of node %s: %w", node.Name, err)
	}
	for _, s := range streams.Objects {
		if meta.Protected(s.Annotations) {
			return &ProtectedError{meta.ObjectReference{Kind: "Stream", Parent: node.Name, Name: s.Name[len(prefix):]}}
		}
	}
	return nil
}
