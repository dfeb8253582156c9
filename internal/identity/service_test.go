package identity

import (
	"log/slog"
	"testing"

	"golang.org/x/crypto/bcrypt"

	"freehold.dev/freehold/internal/testkit"
)

func TestDecoyHashCost(t *testing.T) {
	s := testkit.Store(t, Kinds()...)
	svc, err := New(Config{Store: s, Logger: slog.New(slog.DiscardHandler), BcryptCost: bcrypt.MinCost + 1})
	if err != nil {
		t.Fatal(err)
	}
	u, err := svc.CreateUser(t.Context(), "ann", RoleView, "x")
	if err != nil {
		t.Fatal(err)
	}
	decoy, err := bcrypt.Cost(svc.decoy)
	if err != nil {
		t.Fatal(err)
	}
	if real, err := bcrypt.Cost([]byte(u.Spec.PasswordHash)); err != nil || real != decoy {
		t.Errorf("cost %d and %d, %v", real, decoy, err)
	}
}
