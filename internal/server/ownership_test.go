package server

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestVMIsOwnedOnlyByATenantThatExists(t *testing.T) {
	t.Parallel()
	r := atlastest.NewRegion(t, cloud.Kinds()...)
	tenant := &cloud.Tenant{Name: "prod"}
	r.Update(func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant) })
	for owner, want := range map[string]bool{tenant.UID: true, "a lost tenant": false, "": false} {
		vm := &atlas.VM{Name: "prod-w-0", Labels: map[string]string{atlasv1.LabelOwner: owner}}
		r.View(func(v store.Reader) error {
			reason, err := vmOwnership(t.Context(), v, vm)
			if strings.Contains(reason, `belongs to tenant "prod"`) != want {
				t.Errorf("owner %q: got %q, want owned = %t", owner, reason, want)
			}
			return err
		})
	}
}
