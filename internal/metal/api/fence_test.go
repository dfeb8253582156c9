package api

import (
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestFenceExpiresUnlessUsed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFences()
		f.replace("vm", "a")
		for _, idle := range []time.Duration{metalv1.FenceLifetime - 1, metalv1.FenceLifetime - 1, metalv1.FenceLifetime} {
			<-time.After(idle)
			err := f.run("vm", "a", func() error { return nil })
			if expired := idle == metalv1.FenceLifetime; (err != nil) != expired {
				t.Errorf("after %v: %v", idle, err)
			}
		}
	})
}
