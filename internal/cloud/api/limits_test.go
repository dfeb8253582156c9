package api_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func largePatch(size int) string { return "machine: {sysctls: {a: " + strings.Repeat("x", size) + "}}" }

func TestAliasesAreBudgetedInEveryField(t *testing.T) {
	p, _ := newWorkerFixture(t)
	aliases := "[&a " + strings.Repeat("x", 100_000) + strings.Repeat(",*a", 40_000) + "]"
	patch := "- {op: add, path: /machine/certSANs, value: " + aliases + "}"
	inline := object{"spec": object{"configPatches": []object{{"name": "a", "patch": patch}}}}
	p.post(patchesOfProd+"?dryRun=true", patchBody("a", "", patch)).WantFailure(400, "BadRequest", "spec.patch")
	p.patch(prod, inline).WantFailure(400, "BadRequest", "spec.configPatches[0].patch")
	p.patch(prod+"/node-groups/prod-worker", inline).WantFailure(400, "BadRequest", "spec.configPatches[0].patch")
	p.patch(prod, object{"spec": object{"plugins": object{"cni": object{"type": "cilium", "values": "a: " + aliases}}}}).
		WantFailure(400, "BadRequest", "spec.plugins.cni.values")
}

func TestDryRunResponseIsBounded(t *testing.T) {
	p, _ := newWorkerFixture(t)
	for i := range 9 {
		p.bind(p.machine(fmt.Sprint("10.0.1.", i+1)), "prod", "prod-worker", "worker")
	}
	a := p.post(patchesOfProd+"?dryRun=true", patchBody("a", "", largePatch(200_000))).Want(201)
	if machines := a.Field("dryRun.machines").([]any); len(machines) != 10 || len(a.Body) > 1<<20 || !strings.Contains(string(a.Body), "diff omitted") {
		t.Errorf("%d machines in %d bytes", len(machines), len(a.Body))
	}
}

func TestTenantLimits(t *testing.T) {
	p, _ := newWorkerFixture(t)
	p.update(func(tx store.Tx) error {
		for i := range 99 {
			g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{ConfigPatches: []cloudv1.InlinePatch{{Name: "a", Patch: largePatch(43_000)}}}}
			g.Name = cloud.SubName("prod", fmt.Sprint("g", i))
			if err := cloud.NodeGroups.Create(tx, g); err != nil {
				return err
			}
		}
		return nil
	})
	p.post(prod+"/node-groups", groupBody("worker", 1)).WantFailure(409, "Conflict")
	p.post(patchesOfProd, patchBody("a", "", swappiness(1).Patch)).WantFailure(409, "Conflict")
	p.patch(prod+"/node-groups/prod-worker", object{"spec": object{"count": 2}}).Want(200)
}

func TestValidationIsSharedBetweenUsers(t *testing.T) {
	var started atomic.Int32
	blocked, proceed := make(chan struct{}, 100), make(chan struct{})
	rules := &hookedRules{TalosRules: api.TalosRules{}, before: func(int) {
		if started.Add(1) == 1 {
			blocked <- struct{}{}
			<-proceed
		}
	}}
	p := newFixture(t, func(c *fixtureConfig) { c.Rules.Talos = rules })
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)

	ctx, leave := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	editor := apitest.Client{T: t, Handler: p.handler, Token: p.Tokens["edit"]}
	for i := range 10 {
		wg.Go(func() {
			defer func() { _ = recover() }() // the handler aborts once its client has left
			_, _ = editor.TryOpen(ctx, http.MethodPost, fmt.Sprint(patchesOfProd, "?dryRun=", i%2 == 0),
				`{"metadata":{"name":"a"},"spec":{"patch":"machine: {}"}}`)
		})
	}
	wait.Receive(t, "the first check", blocked)
	p.As("admin").Do("POST", patchesOfProd, patchBody("b", "worker", swappiness(1).Patch)).Want(201)
	leave()
	close(proceed)
	wg.Wait()
	if n := started.Load(); n != 2 {
		t.Errorf("%d checks ran, want one for each user", n)
	}
}
