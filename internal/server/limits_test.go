package server_test

import (
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestListsOfLargeObjectsAreSplit(t *testing.T) {
	s := servertest.New(t)
	const size, count = 250 << 10, rest.MaxListBytes/(250<<10) + 3
	for i := range count {
		servertest.Put(t, s, cloud.Tenants, fmt.Sprintf("t%02d", i), func(r *store.Resource[cloudv1.TenantSpec, cloudv1.TenantStatus]) {
			r.Annotations = map[string]string{"padding": strings.Repeat("x", size)}
		})
	}
	tenants := client.Tenants(s.Admin)
	if page, err := tenants.Page(t.Context(), client.ListOptions{}, 0, count); err != nil || len(page.Items) == count || page.Total != count {
		t.Fatalf("a page has %d of %d items: %v", len(page.Items), page.Total, err)
	}
	if all, err := tenants.List(t.Context(), client.ListOptions{}); err != nil || len(all.Items) != count {
		t.Fatalf("List returned %d items: %v", len(all.Items), err)
	}

	var recent meta.List[meta.Event[meta.Object]]
	s.RawClient(t, s.Token).Do("GET", "/api/v1/tenants/events", nil).Decode(&recent)
	if n := len(recent.Items); n == count || recent.Items[n-1].Object.Metadata.Name != fmt.Sprintf("t%02d", count-1) {
		t.Errorf("the recent events are not the newest few: %d of %d", n, count)
	}
}
