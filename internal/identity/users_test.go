package identity_test

import (
	"errors"
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestBootstrap(t *testing.T) {
	f := newFixture(t)
	generated, err := f.svc.Bootstrap(f.ctx, "")
	if err != nil || len(generated) < 20 {
		t.Fatalf("%q, %v", generated, err)
	}
	if l, err := f.svc.Login(f.ctx, "admin", generated, home); err != nil || l.Role != "admin" {
		t.Errorf("%+v, %v", l, err)
	}
	for _, password := range []string{"", "other"} {
		if again, err := f.svc.Bootstrap(f.ctx, password); again != "" || err != nil {
			t.Errorf("bootstrapped again: %q, %v", again, err)
		}
	}
	if _, err := f.svc.Login(f.ctx, "admin", "other", home); err == nil {
		t.Error("the password was replaced")
	}
	if strings.Contains(f.logs.String(), generated) {
		t.Error("the password is in the log")
	}
}

func TestBootstrapWithPassword(t *testing.T) {
	f := newFixture(t)
	if generated, err := f.svc.Bootstrap(f.ctx, "given"); generated != "" || err != nil {
		t.Fatal(generated, err)
	}
	if _, err := f.svc.Login(f.ctx, "admin", "given", home); err != nil {
		t.Error(err)
	}
	other := newFixture(t)
	if _, err := other.svc.Bootstrap(other.ctx, strings.Repeat("x", 73)); err == nil {
		t.Error("a 73-byte password was accepted")
	}
}

func TestDemotionAndDeletionImmediate(t *testing.T) {
	f := newFixture(t)
	f.user("root", identity.RoleAdmin)
	ann := f.user("ann", identity.RoleAdmin)
	session := f.login("ann")
	token := f.token("ann")
	f.wantValid(session)
	f.wantValid(token)
	if err := f.demote("ann"); err != nil {
		t.Fatal(err)
	}
	for _, text := range []string{session, token} {
		if p, err := f.svc.Verify(f.ctx, text); err != nil || p.Role != identity.RoleView {
			t.Errorf("after the demotion: %+v, %v", p, err)
		}
	}
	if err := f.deleteUser(f.ctx, "ann"); err != nil {
		t.Fatal(err)
	}
	f.wantInvalid(session)
	f.wantInvalid(token)
	if again := f.user("ann", identity.RoleAdmin); again.UID == ann.UID {
		t.Error("the new user has the old one's uid")
	}
	f.wantInvalid(session)
	f.wantInvalid(token)
	if _, err := f.getToken("ann"); !errors.Is(err, store.ErrNotFound) {
		t.Errorf("the new user has the old one's token: %v", err)
	}
}

func TestPasswordChangeEndsSessions(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleAdmin)
	mine, other := f.login("ann"), f.login("ann")
	token := f.token("ann")
	if err := f.svc.SetPassword(f.as(mine), "ann", "new"); err != nil {
		t.Fatal(err)
	}
	f.wantValid(mine)
	f.wantValid(token)
	f.wantInvalid(other)
	if _, err := f.svc.Login(f.ctx, "ann", "new", home); err != nil {
		t.Error(err)
	}
}

func TestLastAdmin(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleAdmin)
	if err := f.demote("ann"); !errors.Is(err, identity.ErrLastAdmin) {
		t.Errorf("demoted: %v", err)
	}
	if err := f.deleteUser(f.ctx, "ann"); !errors.Is(err, identity.ErrLastAdmin) {
		t.Errorf("deleted: %v", err)
	}
	// If both admins are demoted concurrently, exactly one request fails.
	f.user("bob", identity.RoleAdmin)
	errs := make(chan error, 2)
	go func() { errs <- f.demote("ann") }()
	go func() { errs <- f.demote("bob") }()
	a, b := <-errs, <-errs
	if (a == nil) == (b == nil) {
		t.Errorf("%v, %v", a, b)
	}
}

func TestRoleRecheckedInTransaction(t *testing.T) {
	f := newFixture(t)
	f.user("root", identity.RoleAdmin)
	f.user("ann", identity.RoleAdmin)
	inFlight := f.as(f.login("ann")) // authenticated, not yet in its transaction
	if err := f.deleteUser(f.ctx, "ann"); err != nil {
		t.Fatal(err)
	}
	if _, err := f.svc.CreateUser(inFlight, "eve", identity.RoleAdmin, "x"); !errors.Is(err, identity.ErrForbidden) {
		t.Errorf("created a user: %v", err)
	}
	if _, err := f.createToken(inFlight, "root", nil); !errors.Is(err, identity.ErrForbidden) {
		t.Errorf("created a token: %v", err)
	}
	if err := f.deleteUser(inFlight, "root"); !errors.Is(err, identity.ErrForbidden) {
		t.Errorf("deleted a user: %v", err)
	}
}

func TestInvalidUsers(t *testing.T) {
	f := newFixture(t)
	hash := func(cost int) string {
		b, err := bcrypt.GenerateFromPassword([]byte("x"), cost)
		if err != nil {
			t.Fatal(err)
		}
		return string(b)
	}
	ok := hash(bcrypt.MinCost)
	type input struct {
		Name, Role, Password, PasswordHash string
		Labels                             map[string]string
	}
	create := func(in input) error {
		_, err := identity.UserDefinition(f.svc).Create(f.ctx, f.store, resource.Request{}, &identityv1.User{
			Metadata: meta.Metadata{Name: in.Name, Labels: in.Labels},
			Spec:     identityv1.UserSpec{Role: in.Role, Password: in.Password, PasswordHash: in.PasswordHash},
		})
		return err
	}
	for name, c := range map[string]struct {
		in    input
		field string
	}{
		"name":      {input{Name: "Ann!", Role: "view", Password: "x"}, "metadata.name"},
		"no name":   {input{Role: "view", Password: "x"}, "metadata.name"},
		"path":      {input{Name: "a/b", Role: "view", Password: "x"}, "metadata.name"},
		"role":      {input{Name: "ann", Role: "root", Password: "x"}, "spec.role"},
		"empty":     {input{Name: "ann", Role: "view"}, "spec.password"},
		"long":      {input{Name: "ann", Role: "view", Password: strings.Repeat("ä", 37)}, "spec.password"},
		"both":      {input{Name: "ann", Role: "view", Password: "x", PasswordHash: ok}, "spec.passwordHash"},
		"no hash":   {input{Name: "ann", Role: "view", PasswordHash: "secret"}, "spec.passwordHash"},
		"long hash": {input{Name: "ann", Role: "view", PasswordHash: ok + "x"}, "spec.passwordHash"},
		"slow hash": {input{Name: "ann", Role: "view", PasswordHash: "$2a$31$" + ok[7:]}, "spec.passwordHash"},
		"label":     {input{Name: "ann", Role: "view", Password: "x", Labels: map[string]string{"a b": "c"}}, "metadata.labels"},
	} {
		if err := create(c.in); invalidField(err) != c.field {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := create(input{Name: "imported", Role: "view", PasswordHash: ok}); err != nil {
		t.Fatal(err)
	}
	if _, err := f.svc.Login(f.ctx, "imported", "x", home); err != nil {
		t.Errorf("an imported hash: %v", err)
	}
}
