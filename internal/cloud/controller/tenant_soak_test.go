//go:build integration && soak

//soak:part tenants

package controller

import (
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
)

func TestResumesAfterRandomKills(t *testing.T) {
	const rounds = 8
	r := newTofuEnv(t, settings{})
	r.register(4)
	r.createTenant("prod", 1, 2)
	r.stop()
	for i := range rounds {
		r.killServer(time.Duration(200+rand.IntN(4000))*time.Millisecond, i%3 == 2)
	}
	r.start()
	r.until("prod is active", r.settled("prod", 3))
	r.checkNoPlaintextSecrets("prod")

	r.scale("prod", "w", 1)
	r.stop()
	for i := range rounds / 2 {
		r.killServer(time.Duration(200+rand.IntN(3000))*time.Millisecond, i%3 == 2)
	}
	r.start()
	r.until("prod has two machines", r.settled("prod", 2))

	uid := r.snapshot("prod").Tenant.UID
	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.stop()
	for i := range rounds / 2 {
		r.killServer(time.Duration(200+rand.IntN(3000))*time.Millisecond, i%3 == 2)
	}
	r.start()
	r.until("prod is gone", func() bool { return r.snapshot("prod") == nil })
	r.until("no machine is left with a configuration", r.idle)
	if left, _ := filepath.Glob(filepath.Join(r.dir, "tofu", uid)); len(left) > 0 {
		t.Error("the tenant's directory still exists")
	}
}

func TestTenTenantsConvergeWithOpenTofu(t *testing.T) {
	r := newTofuEnv(t, settings{})
	r.timeout = 4 * time.Minute
	tenantsConverge(r.env, 10)
}
