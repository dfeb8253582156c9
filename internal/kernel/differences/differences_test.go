package differences

import (
	"errors"
	"testing"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestResolutionAppliesOnlyToItsFinding(t *testing.T) {
	finding := meta.Finding{Object: meta.ObjectReference{Kind: "VirtualMachine", Name: "web"}, Message: "stopped"}
	changed := finding
	changed.Message = "deleted"
	for _, c := range []struct {
		name   string
		before func(store.Tx) error
		next   meta.Finding
		want   meta.Resolution
	}{
		{"same finding", func(store.Tx) error { return nil }, finding, meta.ResolutionEnforce},
		{"changed finding", func(store.Tx) error { return nil }, changed, ""},
		{"after a failure", func(tx store.Tx) error { return Fail(tx, finding.Object, errors.New("refused")) }, finding, ""},
		{"after it was cleared", func(tx store.Tx) error { return Clear(tx, finding.Object) }, finding, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			resolved := &Difference{Spec: meta.DifferenceSpec{Resolution: meta.ResolutionEnforce}, Status: meta.DifferenceStatus{Finding: finding}}
			resolved.Name = Name(finding.Object)
			err := testkit.Store(t, Type.Kind).Update(t.Context(), func(tx store.Tx) error {
				if err := errors.Join(Type.Create(tx, resolved), c.before(tx)); err != nil {
					return err
				}
				for range 2 {
					if got, err := Record(tx, c.next); err != nil || got != c.want {
						t.Errorf("Record() = %q, %v; want %q", got, err, c.want)
					}
				}
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
		})
	}
}

func TestNamesAreUnambiguous(t *testing.T) {
	a := Name(meta.ObjectReference{Kind: "Stream", Parent: "a-b", Name: "c"})
	b := Name(meta.ObjectReference{Kind: "Stream", Parent: "a", Name: "b-c"})
	if a == b {
		t.Errorf("two streams have the difference %q", a)
	}
}
