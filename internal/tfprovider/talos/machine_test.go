package talos

import (
	"context"
	"errors"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/cenkalti/backoff/v7"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func newCredentials(t *testing.T) machineapi.Credentials {
	t.Helper()
	s, err := talos.NewSecrets("v1.6") // The old contract avoids generating an RSA key.
	if err != nil {
		t.Fatal(err)
	}
	ca, cert, key, err := s.ClientCredentials(time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	return machineapi.Credentials{CA: ca, Certificate: cert, Key: key}
}

func TestCancelWithUnresponsiveMachine(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	m, err := newMachine(l.Addr().String(), "", newCredentials(t))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(10*time.Millisecond, cancel)
	_, err = m.apply(ctx, time.Hour, nil, modeAuto)
	if _, ok := errors.AsType[*interruptedError](err); !ok {
		t.Errorf("got %v", err)
	}
}

func TestRetry(t *testing.T) {
	transient := status.Error(codes.Unavailable, "booting")
	t.Run("success after a while", func(t *testing.T) {
		n := 0
		if err := retry(t.Context(), time.Hour, func(context.Context) error {
			if n++; n < 3 {
				return transient
			}
			return nil
		}); err != nil || n != 3 {
			t.Errorf("%v after %d", err, n)
		}
	})
	t.Run("deadline", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			var timedOut *timeoutError
			err := retry(t.Context(), time.Minute, func(context.Context) error { return transient })
			if !errors.As(err, &timedOut) || !errors.Is(timedOut.last, transient) || timedOut.attempts == 0 {
				t.Errorf("got %v", err)
			}
		})
	})
	t.Run("deadline preserves the previous error", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			var timedOut *timeoutError
			n := 0
			err := retry(t.Context(), time.Minute, func(ctx context.Context) error {
				if n++; n == 1 {
					return transient
				}
				<-ctx.Done()
				return ctx.Err()
			})
			if !errors.As(err, &timedOut) || !errors.Is(timedOut.last, transient) || n != 2 {
				t.Errorf("got %v after %d", err, n)
			}
		})
	})
	t.Run("final", func(t *testing.T) {
		n := 0
		err := retry(t.Context(), time.Hour, func(context.Context) error {
			n++
			return backoff.Permanent(transient)
		})
		if !errors.Is(err, transient) || n != 1 {
			t.Errorf("%v after %d", err, n)
		}
	})
	t.Run("stopped", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		err := retry(ctx, time.Hour, func(context.Context) error {
			cancel()
			return transient
		})
		if _, ok := errors.AsType[*interruptedError](err); !ok {
			t.Errorf("got %v", err)
		}
	})
}

func TestErrorClassifier(t *testing.T) {
	var r errorClassifier
	if err := r.classify(status.Error(codes.InvalidArgument, "no")); !errors.Is(err, backoff.ErrPermanent) {
		t.Error("InvalidArgument is not permanent")
	}
	odd := status.Error(codes.Unknown, "odd")
	for i := 1; i <= confirmations; i++ {
		if err := r.classify(odd); errors.Is(err, backoff.ErrPermanent) != (i == confirmations) {
			t.Errorf("time %d: %v", i, err)
		}
	}
	r = errorClassifier{}
	for range 10 {
		if errors.Is(r.classify(odd), backoff.ErrPermanent) || errors.Is(r.classify(status.Error(codes.Unavailable, "booting")), backoff.ErrPermanent) {
			t.Error("non-consecutive errors became permanent")
		}
	}
	r = errorClassifier{}
	if errors.Is(r.classify(machineapi.ErrForeign), backoff.ErrPermanent) {
		t.Error("a single machineapi.ErrForeign became permanent")
	}
}

func TestDiagnostics(t *testing.T) {
	m, err := newMachine("10.0.0.9", "", newCredentials(t))
	if err != nil {
		t.Fatal(err)
	}
	hide := func(s string) string { return strings.ReplaceAll(s, "hunter2", "[secret]") }
	refused := &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("connect: connection refused")}
	for _, c := range []struct {
		err  error
		want []string
	}{
		{&timeoutError{after: time.Minute, attempts: 7, last: refused}, []string{"10.0.0.9 cannot be reached", "7 times in 1m0s", "10.0.0.9:50000", "powered on"}},
		{&timeoutError{after: time.Minute, attempts: 7, last: errMaintenance}, []string{"has no configuration", "Apply its configuration first"}},
		{&timeoutError{after: time.Minute, attempts: 7, last: &machineapi.Error{Reason: machineapi.ErrRefused, Message: "time is not in sync yet"}}, []string{"not ready in time", "time is not in sync"}},
		{machineapi.ErrForeign, []string{"belongs to another cluster", "not modified", "reset it first"}},
		{&machineapi.Error{Reason: machineapi.ErrRefused, Message: "bad token hunter2"}, []string{"10.0.0.9 rejected its configuration", "bad token [secret]"}},
		{&machineapi.Error{Reason: machineapi.ErrUnauthorized, Message: "not authorized"}, []string{"denied access", "os:admin"}},
		{&interruptedError{last: refused}, []string{"Interrupted", "run again"}},
	} {
		summary, detail := explain(m, applying, c.err, hide)
		for _, want := range c.want {
			if !strings.Contains(summary+"\n"+detail, want) {
				t.Errorf("%v: %q is missing in %q: %q", c.err, want, summary, detail)
			}
		}
	}
}
