package provision

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/provider"
)

func TestDiscarded(t *testing.T) {
	for name, c := range map[string]struct {
		count            int
		dirty, unbound   string
		tainted, deleted bool
		want             string
	}{
		"at rest":                       {count: 1, dirty: "w-0"},
		"tainted":                       {count: 1, tainted: true, want: "w-0"},
		"untracked and wanted":          {count: 2, dirty: "w-1"},
		"untracked and surplus":         {count: 1, dirty: "w-1", want: "w-1"},
		"untracked in a deleted tenant": {count: 2, dirty: "w-1", deleted: true, want: "w-1"},
		"unbound and wanted":            {count: 2, unbound: "w-1"},
		"unbound and surplus":           {count: 1, unbound: "w-1", want: "w-1"},
	} {
		s := clustertest.InCloud(clustertest.New().With("w", cloudv1.RoleWorker, c.count, 0))
		s.Apply.DirtySlots = strings.Fields(c.dirty)
		s.Apply.Provisioned[0].Tainted = c.tainted
		if c.unbound != "" {
			s.Apply.Provisioned = append(s.Apply.Provisioned, apply.ProvisionedMachine{Slot: c.unbound})
		}
		if c.deleted {
			s.Tenant.DeletionTimestamp = &clustertest.Now
		}
		if got := strings.Join(Discarded(s.Snapshot, provider.Default()), " "); got != c.want {
			t.Errorf("%s: Discarded = %q, want %q", name, got, c.want)
		}
	}
}
