package kubeapi_test

import (
	"testing"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

func TestReplicasWithTheSameRevisionConverge(t *testing.T) {
	a := kubeapi.NewStore(nil, nil)
	b := kubeapi.NewStore(a.Snapshot(), nil)
	a.Put(kubeapi.Namespaces, kubeapi.NewObject(kubeapi.Namespaces, "", "a"))
	b.Put(kubeapi.Namespaces, kubeapi.NewObject(kubeapi.Namespaces, "", "b"))
	a.Replicate(b.Snapshot())
	b.Replicate(a.Snapshot())
	_, inA := a.Get(kubeapi.Namespaces, "", "a")
	_, inB := b.Get(kubeapi.Namespaces, "", "a")
	if inA != inB {
		t.Errorf("the namespace exists in one replica: %t, and in the other: %t", inA, inB)
	}
}
