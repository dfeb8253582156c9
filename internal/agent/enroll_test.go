package agent

import (
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

func TestLostDatabaseRequiresEnrollment(t *testing.T) {
	c := Config{Data: t.TempDir(), Logger: slog.New(slog.DiscardHandler)}
	open := func(enrolling bool) error {
		s, err := c.openStore(t.Context(), enrolling)
		if err != nil {
			return err
		}
		return s.Close()
	}
	if err := errors.Join(open(false), os.Truncate(c.database(), 5000)); err != nil {
		t.Fatal(err)
	}
	if err := open(false); err == nil || !strings.Contains(err.Error(), "freehold enroll node") {
		t.Errorf("run: %v", err)
	}
	if err := errors.Join(open(true), open(false)); err != nil {
		t.Errorf("enroll, then run: %v", err)
	}
	if _, err := os.Stat(c.database() + ".damaged"); err != nil {
		t.Error(err)
	}
}

func TestUnreadableIdentityRequiresEnrollment(t *testing.T) {
	for name, spec := range map[string]string{"wrong type": `{"seed":1}`, "short key": `{"seed":"AAAA"}`} {
		t.Run(name, func(t *testing.T) {
			c := Config{Data: t.TempDir(), Logger: slog.New(slog.DiscardHandler)}
			s, err := c.openStore(t.Context(), false)
			if err != nil {
				t.Fatal(err)
			}
			err = s.Update(t.Context(), func(tx store.Tx) error {
				return tx.Create(&store.Object{Kind: identities.Kind.Name, Name: identityName, Spec: []byte(spec)})
			})
			if err := errors.Join(err, s.Close()); err != nil {
				t.Fatal(err)
			}
			if _, err := c.openStore(t.Context(), false); err == nil || !strings.Contains(err.Error(), "freehold enroll node") {
				t.Fatalf("run: %v", err)
			}
			if s, err = c.openStore(t.Context(), true); err != nil {
				t.Fatalf("enroll: %v", err)
			}
			defer s.Close()
			if _, err := loadIdentity(t.Context(), s); !errors.Is(err, ErrNotEnrolled) {
				t.Errorf("loadIdentity() = %v, want ErrNotEnrolled", err)
			}
		})
	}
}
