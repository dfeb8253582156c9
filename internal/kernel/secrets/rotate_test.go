package secrets

import (
	"bytes"
	"errors"
	"os"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func resealValue(tx store.Tx, reseal Resealer) error { return reseal.Blob(tx, "value", "purpose") }

func TestRotate(t *testing.T) {
	s, path := open(t)
	update := func(f func(store.Tx) error) error { return s.Update(t.Context(), f) }
	read := func() (installation string, value []byte) {
		must(0, s.View(t.Context(), func(r store.Reader) error {
			installation, value = must(InstallationID(r)), must(r.Blob("value"))
			return nil
		}))
		return installation, value
	}
	first := must(Open(t.Context(), s, path))
	must(0, update(func(tx store.Tx) error { return tx.PutBlob("value", first.Seal([]byte("plain"), "purpose")) }))
	installation, _ := read()

	root := first
	for rotations := 1; rotations <= 2; rotations++ {
		previous, next := root, must(Generate())
		must(0, next.Stage(path))
		if root = must(Open(t.Context(), s, path)); !root.Equal(previous) {
			t.Fatal("a secret that was only staged is in use")
		}
		must(0, update(func(tx store.Tx) error { return root.Rotate(tx, next, resealValue) }))
		err := s.View(t.Context(), func(r store.Reader) error { return Check(r, path) })
		if err == nil || errors.Is(err, ErrMismatch) || !strings.Contains(err.Error(), "interrupted") {
			t.Errorf("check before the file was moved: %v", err)
		}
		root = must(Open(t.Context(), s, path))
		if !root.Equal(next) || !bytes.Equal(must(os.ReadFile(path)), next.Export()) {
			t.Fatal("the recorded secret is not in place")
		}

		id, value := read()
		if plain, err := next.Unseal(value, "purpose"); err != nil || string(plain) != "plain" {
			t.Errorf("the new secret unseals %q, %v", plain, err)
		}
		if _, err := previous.Unseal(value, "purpose"); err == nil {
			t.Error("the old secret unseals the value")
		}
		if err := s.View(t.Context(), previous.Check); !errors.Is(err, ErrWrongKey) {
			t.Errorf("check of the old secret: %v", err)
		}
		if _, err := root.Unseal(previous.Seal(nil, "late"), "late"); err != nil {
			t.Errorf("a late write with the old secret is lost: %v", err)
		}
		retired := root.RetiredKeys("use")
		if len(retired) != rotations || !bytes.Equal(retired[0], previous.Key("use")) || bytes.Equal(root.Key("use"), retired[0]) {
			t.Error("the derived keys are wrong")
		}
		if id != installation || !bytes.Equal(root.PermanentKey("use"), first.Key("use")) {
			t.Error("the identity of the installation has changed")
		}
	}

	for _, used := range []*Root{first, root} {
		if err := update(func(tx store.Tx) error { return root.Rotate(tx, used) }); !errors.Is(err, ErrReused) {
			t.Errorf("rotation to a used secret: %v", err)
		}
	}
	must(0, update(func(tx store.Tx) error { return tx.PutBlob("value", []byte("damaged")) }))
	if err := update(func(tx store.Tx) error { return root.Rotate(tx, must(Generate()), resealValue) }); err == nil {
		t.Error("a value that cannot be decrypted was ignored")
	}
}
