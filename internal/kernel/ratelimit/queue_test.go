package ratelimit

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestQueueIsFair(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		type grant struct {
			caller  string
			release func()
		}
		q, granted := NewQueue(2, time.Minute), make(chan grant, 10)
		for _, caller := range []string{"a", "a", "a", "b", "b", "b", "c"} {
			go func() {
				release, _ := q.Acquire(t.Context(), caller)
				granted <- grant{caller, release}
			}()
			synctest.Wait()
		}
		if len(granted) != 2 {
			t.Fatalf("%d slots are in use", len(granted))
		}
		var order []string
		for range 7 {
			g := <-granted
			order = append(order, g.caller)
			g.release()
			synctest.Wait()
		}
		if !slices.Equal(order, []string{"a", "b", "c", "a", "b", "a", "b"}) || len(q.callers.keys) > 0 {
			t.Errorf("order %v; left %v", order, q.callers.keys)
		}
	})
}

func TestWaitingIsBounded(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		q := NewQueue(2, time.Minute)
		releaseA, _ := q.Acquire(t.Context(), "a")
		releaseB, _ := q.Acquire(t.Context(), "b")
		for _, caller := range []string{"b", "c"} {
			start := time.Now()
			if _, err := q.Acquire(t.Context(), caller); !errors.Is(err, ErrBusy) || time.Since(start) != time.Minute {
				t.Errorf("%s: %v after %s", caller, err, time.Since(start))
			}
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := q.Acquire(ctx, "c"); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("caller left: %v", err)
		}
		releaseA()
		releaseB()
		if len(q.callers.keys) > 0 {
			t.Errorf("left %v", q.callers.keys)
		}
	})
}
