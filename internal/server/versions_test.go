package server

import (
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestLeaderForgetsSilentReplica(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		v := newReplicaVersions("v0.3.0")
		v.record("old", "v0.1.0")
		<-time.After(replicaMemory)
		v.record("a", "v0.3.0")
		v.record("b", "v0.4.1")
		if _, err := v.health(); err == nil || !strings.Contains(err.Error(), "replica old: freehold v0.1.0 is too old") {
			t.Errorf("got %v, want an error about the old replica", err)
		}
		<-time.After(time.Second)
		if message, err := v.health(); err != nil || message != "a runs v0.3.0, b runs v0.4.1" {
			t.Errorf("got %q, %v", message, err)
		}
	})
}
