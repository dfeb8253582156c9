package cloudprovider_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloudprovider"
	providertest "freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestTopology(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var requests atomic.Int64
		var failing atomic.Bool
		simulated := providertest.Simulated()
		api := providertest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			requests.Add(1)
			if failing.Load() {
				http.Error(w, "broken", http.StatusInternalServerError)
				return
			}
			simulated.ServeHTTP(w, r)
		}))
		e := providertest.New(t)
		e.AddTenant("prod", api)
		e.Start(cloudprovider.Topology())
		expectHost := func(host string) {
			t.Helper()
			providertest.Await(api, "/api/v1/nodes/prod-1", func(n *corev1.Node) bool { return n.Labels[cloudv1.NodeLabelHost] == host })
		}
		expectHost("h1")
		<-time.After(time.Minute)
		before := requests.Load()
		<-time.After(2 * time.Minute)
		if n := requests.Load() - before; n > 0 {
			t.Errorf("%d requests at rest", n)
		}
		api.Patch("/api/v1/nodes/prod-1", "{metadata: {labels: null}}")
		expectHost("h1")

		failing.Store(true)
		e.Migrate("prod-1", "h2")
		<-time.After(time.Minute)
		if c := e.Condition("prod", cloudv1.ConditionTopologyDegraded); c.Reason != cloudv1.ReasonFailing {
			t.Errorf("while requests fail: %+v", c)
		}
		failing.Store(false)
		expectHost("h2")
		wait.Until(t, "the condition clears", func() (meta.Condition, bool) {
			c := e.Condition("prod", cloudv1.ConditionTopologyDegraded)
			return c, c.Status == meta.ConditionFalse
		})
	})
}

func TestRotationRenewsClient(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		e := providertest.New(t)
		e.AddTenant("prod", providertest.Serve(t, providertest.Simulated()))
		e.Start(cloudprovider.Controller{Sync: func(_ context.Context, p *cloudprovider.Pass) error {
			p.After(time.Second)
			return nil
		}})
		<-time.After(time.Minute)
		atlastest.Edit(e.Region, cloud.Tenants, "prod", func(t *cloud.Tenant) {
			t.Status.Rotation = &cloudv1.Rotation{Phase: cloudv1.RotationSwitchingKubernetes}
		})
		<-time.After(time.Minute)
		if n := e.Connections.Load(); n != 2 {
			t.Errorf("%d clients, want one before and one after the switch", n)
		}
	})
}

func TestPassIsConfinedToItsTenant(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		e := providertest.New(t)
		prod := e.AddTenant("prod", providertest.Serve(t, providertest.Simulated()))
		e.AddTenant("other", providertest.Serve(t, providertest.Simulated()))
		foreign := atlastest.Get(e.Region, cloud.Machines, "other-1").Spec
		atlastest.Edit(e.Region, cloud.Machines, "prod-2", func(m *cloud.Machine) { m.Spec = foreign })
		passes := make(chan *cloudprovider.Pass, 1)
		e.Start(cloudprovider.Controller{Sync: func(ctx context.Context, p *cloudprovider.Pass) error {
			if p.Tenant.Name == "prod" {
				passes <- p
			}
			<-ctx.Done()
			return nil
		}})
		p := wait.Receive(t, "a pass", passes)
		for node, want := range map[string]bool{"prod-1": true, "prod-1.lan": true, "prod-2": false, "other-1": false, "": false} {
			if got := p.VMOf(node) != nil; got != want {
				t.Errorf("Node %q has a VM: %t", node, got)
			}
		}
		restore := func(tx store.Tx) error { return join.MarkRestored(tx, prod.UID, "restore") }
		if err := p.Store.Update(t.Context(), restore); err != nil {
			t.Fatal(err)
		}
		if p.Store.Update(t.Context(), restore) == nil {
			t.Error("a pass that began before a restore can write after it")
		}
	})
}

func TestLargeListsAreReadLessOften(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var lists atomic.Int64
		e := providertest.New(t)
		e.AddTenant("prod", providertest.Serve(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, `{"metadata":{"resourceVersion":"1"}}`) // This also ends each watch.
			if r.Method == http.MethodGet && !r.URL.Query().Has("watch") {
				lists.Add(1)
				fmt.Fprint(w, strings.Repeat(" ", 3<<20))
			}
		})))
		e.Start(cloudprovider.Topology())
		<-time.After(9 * time.Second)
		if n := lists.Load(); n != 5 {
			t.Errorf("read %d lists, want 5", n)
		}
	})
}

func TestForEach(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var last int
	err := cloudprovider.ForEach(ctx, []int{1, 2, 3}, func(_ context.Context, n int) error {
		last = n
		if n == 2 {
			cancel()
		}
		return fmt.Errorf("item %d", n)
	})
	if last != 2 || fmt.Sprint(err) != "item 1" {
		t.Errorf("stopped after item %d with %v", last, err)
	}
}
