package api_test

import (
	"fmt"
	"sync"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/kernel/store"
)

// hookedRules calls a function before each check, to simulate a concurrent write.
type hookedRules struct {
	cloud.TalosRules
	mu     sync.Mutex
	checks int
	before func(n int)
}

func (h *hookedRules) CheckConfig(c cloud.ConfigCheck) error {
	h.mu.Lock()
	h.checks++
	n, before := h.checks, h.before
	h.mu.Unlock()
	if before != nil {
		before(n)
	}
	return h.TalosRules.CheckConfig(c)
}

func (p *fixture) setPatches(tenant string, patches ...cloudv1.InlinePatch) {
	p.t.Helper()
	p.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, tenant)
		if err != nil {
			return err
		}
		t.Spec.ConfigPatches = patches
		return cloud.Tenants.Update(tx, t)
	})
}

const needsSwappiness = `[{"op":"replace","path":"/machine/sysctls/vm.swappiness","value":"2"}]`

func swappiness(n int) cloudv1.InlinePatch {
	return cloudv1.InlinePatch{Name: "swappiness", Patch: fmt.Sprintf("machine:\n  sysctls:\n    vm.swappiness: \"%d\"\n", n)}
}

func TestConcurrentChangeRevalidates(t *testing.T) {
	rules := &hookedRules{TalosRules: api.TalosRules{}}
	p := newFixture(t, func(c *fixtureConfig) { c.Rules.Talos = rules })
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	group := with(groupBody("worker", 1), "spec/configPatches", []object{{"name": "a", "patch": needsSwappiness}})
	groups := "/api/v1/tenants/prod/node-groups"

	// A patch that the node group depends on is removed during validation.
	p.setPatches("prod", swappiness(1))
	rules.before = func(n int) {
		if n == 1 {
			p.setPatches("prod")
		}
	}
	p.post(groups, group).WantFailure(400, "BadRequest", "spec.configPatches[0].patch")

	// The patch is replaced by a compatible one during validation.
	p.setPatches("prod", swappiness(1))
	rules.checks, rules.before = 0, func(n int) {
		if n == 1 {
			p.setPatches("prod", swappiness(7))
		}
	}
	p.post(groups, group).Want(201)

	// The request fails if the tenant changes during every attempt.
	rules.checks, rules.before = 0, func(n int) { p.setPatches("prod", swappiness(100+n)) }
	p.post(groups, group).WantFailure(409, "Conflict")
}

func TestUnchangedSpecsAreNotCheckedAgain(t *testing.T) {
	rules := &hookedRules{TalosRules: api.TalosRules{}}
	p := newFixture(t, func(c *fixtureConfig) { c.Rules.Talos = rules })
	body := tenantBody("prod")
	body["spec"].(object)["configPatches"] = []object{{"name": "a", "patch": swappiness(1).Patch}}
	p.post("/api/v1/tenants", body).Want(201)
	checks := rules.checks
	p.touch("/api/v1/tenants/prod")
	p.post("/api/v1/tenants/prod/node-groups", groupBody("worker", 1)).Want(201)
	if rules.checks != checks {
		t.Errorf("%d unnecessary checks", rules.checks-checks)
	}
}
