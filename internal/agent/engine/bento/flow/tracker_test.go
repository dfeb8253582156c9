package flow

import (
	"errors"
	"strconv"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

// A script is a list of outcomes, optionally repeated with *N, durations to wait, and the expected
// state: "ok" or "failing".
func TestWhenFailuresAreAProblem(t *testing.T) {
	bad := errors.New("bad")
	outcomes := map[string]outcome{
		"delivered": {verdict: delivered},
		"filtered":  {verdict: filtered},
		"uncaught":  {verdict: writtenWithError, err: bad},
		"refused":   {verdict: writeFailed, err: bad},
		"outage":    {verdict: writeFailed, err: errors.New("dial tcp: connection refused")},
		"dead":      {verdict: deadLettered, err: bad},
	}
	for name, script := range map[string]string{
		"idle":                     "1h ok",
		"everything is filtered":   "filtered*1000 ok",
		"one uncaught error":       "uncaught delivered*1000 failing 29s failing 2s ok",
		"one refused write":        "delivered refused delivered ok",
		"a period of refusals":     "delivered refused 10s refused 10s refused delivered ok",
		"a message that is stuck":  "delivered refused 3s delivered refused 3s delivered refused delivered failing 31s ok",
		"an unreliable connection": "delivered outage 3s delivered outage 3s delivered outage ok",
		"a few dead letters":       "delivered*50 dead*10 ok",
		"a slow stream breaks":     "delivered*5000 dead 3s dead ok 3s dead failing delivered ok",
		"only dead letters":        "dead*2 ok dead failing 31s ok",
		"dead letters take over":   "delivered*5000 dead*500 failing delivered*100 ok",
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var tr tracker
				for i, step := range strings.Fields(script) {
					event, times, _ := strings.Cut(step, "*")
					n, _ := strconv.Atoi(times)
					if d, err := time.ParseDuration(step); err == nil {
						<-time.After(d)
					} else if o, ok := outcomes[event]; ok {
						for range max(n, 1) {
							tr.count(o)
						}
					} else if f := tr.status().Failing; (f != nil) != (step == "failing") {
						t.Fatalf("step %d: fault = %+v, want %s", i, f, step)
					}
				}
			})
		})
	}
}
