package record

import (
	"errors"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestRecordsAreIndependent(t *testing.T) {
	const first, second Kind[int] = "first", "second"
	err := testkit.Store(t).Update(t.Context(), func(tx store.Tx) error {
		if err := errors.Join(first.Write(tx, "a", 1), first.Update(tx, "a", func(n *int) { *n++ })); err != nil {
			return err
		}
		listedA, errA := Listed(tx, "a")
		listedB, errB := Listed(tx, "b")
		if err := errors.Join(errA, errB); err != nil {
			return err
		}
		for _, c := range []struct {
			kind Kind[int]
			uid  string
			want int
		}{{first, "a", 2}, {first, "b", 0}, {second, "a", 0}} {
			for _, r := range []store.Reader{tx, listedA, listedB} {
				if got, err := c.kind.Read(r, c.uid); err != nil || got != c.want {
					t.Errorf("%s record of %s = %d, %v; want %d", c.kind, c.uid, got, err, c.want)
				}
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestBlobNames(t *testing.T) {
	const kind Kind[int] = "first"
	for blob, want := range map[string]struct{ isRecord, isKind bool }{
		"cloud/tenants/a/records/first":  {true, true},
		"cloud/tenants/a/records/second": {true, false},
		"cloud/tenants/a/key":            {},
		"a/records/first":                {},
	} {
		uid, isKind := kind.TenantOf(blob)
		if uid != "a" || isKind != want.isKind || IsBlob(blob) != want.isRecord {
			t.Errorf("%s: TenantOf = %q, %t; IsBlob = %t; want %+v", blob, uid, isKind, IsBlob(blob), want)
		}
	}
}
