package wait

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

type recorder struct{ failure string }

func (*recorder) Helper() {}

func (r *recorder) Fatalf(format string, args ...any) { r.failure = fmt.Sprintf(format, args...) }

func TestUntilReturnsTheMatchingState(t *testing.T) {
	n := 0
	if got := Until(t, "three polls", func() (int, bool) { n++; return n, n == 3 }); got != 3 {
		t.Errorf("Until = %d, want 3", got)
	}
}

func TestUntilObservesAgainAfterAStall(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		n := 0
		Until(t, "two polls", func() (int, bool) {
			<-time.After(2 * Timeout)
			n++
			return n, n == 2
		})
	})
}

func TestTimeoutPrintsTheLastState(t *testing.T) {
	never := func(state any) func(TB) {
		return func(t TB) { Until(t, "ready", func() (any, bool) { return state, false }) }
	}
	for want, run := range map[string]func(TB){
		"ready\nlast state: booting":     never([]byte("booting")),
		"ready\nlast state: {\"N\":7}":   never(struct{ N *int }{new(7)}),
		"ready\nlast state: {private:7}": never(struct{ private int }{7}),
		"ready\nlast state: refused":     func(t TB) { NoError(t, "ready", func() error { return errors.New("refused") }) },
		"waiting for: a value":           func(t TB) { Receive(t, "a value", make(chan int)) },
	} {
		bubble.Test(t, func(t *testing.T) {
			var r recorder
			if run(&r); !strings.HasSuffix(r.failure, want) {
				t.Errorf("failure = %q, want suffix %q", r.failure, want)
			}
		})
	}
}
