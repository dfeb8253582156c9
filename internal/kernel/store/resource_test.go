package store_test

import (
	"context"
	"errors"
	"testing"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

type (
	diskSpec   struct{ SizeGiB int }
	diskStatus struct{ Phase string }
	disk       = store.Resource[diskSpec, diskStatus]
)

var disks = store.Type[diskSpec, diskStatus]{Kind: store.Kind{Name: "disk", Version: 1}}

func openDisks(t *testing.T) store.Store {
	t.Helper()
	return testkit.Store(t, disks.Kind)
}

func TestResourceRoundTrip(t *testing.T) {
	ctx := context.Background()
	s := openDisks(t)
	d := &disk{Spec: diskSpec{SizeGiB: 3}}
	d.Name, d.Labels = "a", map[string]string{"tier": "fast"}
	if err := s.Update(ctx, func(tx store.Tx) error { return disks.Create(tx, d) }); err != nil {
		t.Fatal(err)
	}
	d.Status.Phase = "ready"
	if err := s.Update(ctx, func(tx store.Tx) error { return disks.Update(tx, d) }); err != nil {
		t.Fatal(err)
	}
	if err := s.View(ctx, func(r store.Reader) error {
		got, err := disks.Get(r, "a")
		if err != nil {
			return err
		}
		if diff := cmp.Diff(d, got); diff != "" {
			t.Errorf("(-written +read):\n%s", diff)
		}
		all, total, err := disks.List(r, store.Query{})
		if err == nil && (total != 1 || len(all) != 1 || all[0].UID != d.UID) {
			t.Errorf("listed %d of %d", len(all), total)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
}

func TestDecodeCopies(t *testing.T) {
	o := &store.Object{
		Kind: "disk", Name: "a", Finalizers: []string{"x"},
		Labels: map[string]string{"a": "b"}, Annotations: map[string]string{"c": "d"}, Spec: []byte(`{"SizeGiB":1}`),
	}
	before := o.Clone()
	d, err := disks.Decode(o)
	if err != nil {
		t.Fatal(err)
	}
	d.Finalizers[0], d.Labels["a"], d.Annotations["c"] = "changed", "changed", "changed"
	if diff := cmp.Diff(before, o); diff != "" {
		t.Errorf("modifying the resource changed the object:\n%s", diff)
	}
}

func TestDecodeTypeMismatch(t *testing.T) {
	for _, o := range []*store.Object{
		{Kind: "disk", Name: "a", Spec: []byte(`{"SizeGiB":"three"}`)},
		{Kind: "disk", Name: "a", Status: []byte(`[]`)},
	} {
		if _, err := disks.Decode(o); err == nil {
			t.Errorf("decoded %s %s", o.Spec, o.Status)
		}
	}
}

func TestFailedUpdateKeepsResource(t *testing.T) {
	ctx := context.Background()
	s := openDisks(t)
	d := &disk{Name: "a"}
	err := s.Update(ctx, func(tx store.Tx) error { return disks.Update(tx, d) })
	if !errors.Is(err, store.ErrNotFound) {
		t.Errorf("got %v, want ErrNotFound", err)
	}
	if diff := cmp.Diff(&disk{Name: "a"}, d); diff != "" {
		t.Errorf("changed:\n%s", diff)
	}
}
