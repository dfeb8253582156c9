package identity_test

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/internal/identity"
)

func TestLoginErrorsIndistinguishable(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	for _, c := range [][2]string{
		{"ann", "wrong"}, {"ann", ""}, {"nobody", "pw-ann"}, {"", ""}, {"ann/x", "pw-ann"}, {"nobody", strings.Repeat("x", 100)},
	} {
		_, err := f.svc.Login(f.ctx, c[0], c[1], home)
		if !errors.Is(err, identity.ErrUnauthenticated) || !strings.Contains(err.Error(), "wrong user name or password") {
			t.Errorf("%q: %v", c, err)
		}
		f.clock.Advance(time.Hour)
	}
}

func TestLongPasswordsAreNotTruncated(t *testing.T) {
	f := newFixture(t)
	full := strings.Repeat("p", 72)
	if _, err := f.svc.CreateUser(f.ctx, "ann", identity.RoleView, full); err != nil {
		t.Fatal(err)
	}
	if _, err := f.svc.Login(f.ctx, "ann", full, home); err != nil {
		t.Error(err)
	}
	if _, err := f.svc.Login(f.ctx, "ann", full+"x", home); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("73 bytes: %v", err)
	}
}

func TestFailedLoginsAreLimited(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	var limited *identity.LimitedError
	fail := func(from netip.Addr) error {
		_, err := f.svc.Login(f.ctx, "ann", "wrong", from)
		return err
	}
	for range 5 {
		if err := fail(home); errors.As(err, &limited) {
			t.Fatal("limited too early")
		}
	}
	if err := fail(home); !errors.As(err, &limited) || limited.After <= 0 {
		t.Fatalf("not limited: %v", err)
	}
	if _, err := f.svc.Login(f.ctx, "ann", "pw-ann", home); !errors.As(err, &limited) {
		t.Errorf("correct password was not rate limited: %v", err)
	}
	if _, err := f.svc.Login(f.ctx, "ann", "pw-ann", netip.MustParseAddr("192.0.2.2")); err != nil {
		t.Errorf("another address is locked out: %v", err)
	}
	f.clock.Advance(limited.After)
	if _, err := f.svc.Login(f.ctx, "ann", "pw-ann", home); err != nil {
		t.Errorf("login after the advertised delay: %v", err)
	}
	for range 5 {
		if err := fail(home); errors.As(err, &limited) {
			t.Error("a successful login did not reset the limit")
		}
	}
}

func TestOneAddressCannotTryManyNames(t *testing.T) {
	f := newFixture(t)
	var limited *identity.LimitedError
	for i := range 60 {
		// One /64 is one client.
		from := netip.MustParseAddr(fmt.Sprintf("2001:db8::%x", i+1))
		if _, err := f.svc.Login(f.ctx, fmt.Sprintf("user-%d", i), "x", from); errors.As(err, &limited) {
			return
		}
	}
	t.Error("60 usernames were tried without a rate limit")
}

func TestConcurrentGuessesLimited(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	var wg sync.WaitGroup
	var mu sync.Mutex
	tried := 0
	for range 40 {
		wg.Go(func() {
			var limited *identity.LimitedError
			if _, err := f.svc.Login(f.ctx, "ann", "wrong", home); !errors.As(err, &limited) {
				mu.Lock()
				tried++
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	if tried > 5 {
		t.Errorf("%d guesses were checked, want at most 5", tried)
	}
}

func TestLogout(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	one, two := f.login("ann"), f.login("ann")
	f.wantValid(one)
	if err := f.svc.Logout(f.ctx, identity.FromContext(f.as(one))); err != nil {
		t.Fatal(err)
	}
	f.wantInvalid(one)
	f.wantValid(two)
}

func TestSessionsExpire(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	token := f.login("ann")
	f.clock.Advance(identity.SessionTTL - time.Second)
	f.wantValid(token)
	f.clock.Advance(time.Second)
	f.wantInvalid(token)
	f.login("ann")
	if n, err := f.svc.Sweep(f.ctx); err != nil || n != 0 {
		t.Errorf("the login left %d expired sessions, %v", n, err)
	}
	f.clock.Advance(identity.SessionTTL)
	if n, err := f.svc.Sweep(f.ctx); err != nil || n != 1 {
		t.Errorf("swept %d, %v", n, err)
	}
}
