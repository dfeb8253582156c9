package resource_test

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestSlowSetsKeepTheLeader(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.def.Default = func(context.Context, *change) error {
			<-time.After(100 * time.Millisecond)
			return nil
		}
		resource.Registry{f.def}.RegisterManifests(f.api, resource.ManifestConfig{
			Store: f.store, Authorize: apitest.AllowAll().Authorize,
			Audited:     func(s store.Store) store.Store { return s },
			LockTimeout: 3 * time.Second,
		})
		term, err := lease.NewElector(f.store, slog.New(slog.DiscardHandler)).Acquire(t.Context(), lease.Holder{Name: "a"})
		if err != nil {
			t.Fatal(err)
		}
		defer term.Release(t.Context())
		leading, cancel := term.Bind(t.Context())
		defer cancel()

		var items []string
		for i := range 40 {
			items = append(items, fmt.Sprintf(`{"kind":"Widget","parent":"a","name":"w%d"}`, i))
		}
		var clients sync.WaitGroup
		for range 3 {
			clients.Go(func() {
				f.do(503, "POST", meta.ManifestsPath, `{"items":[`+strings.Join(items, ",")+`]}`, "more than 3s")
			})
		}
		clients.Wait()
		if err := context.Cause(leading); err != nil {
			t.Error(err)
		}
		f.do(404, "GET", widgets+"/w0", "")
	})
}
