package cloud_test

import (
	"slices"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

func TestLayers(t *testing.T) {
	object := func(name string, role cloudv1.Role) *cloud.ConfigPatch {
		p := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{TargetRole: role, Patch: name}}
		p.Name = cloud.SubName("prod", name)
		return p
	}
	gone := object("a-gone", "")
	at := time.Unix(0, 0)
	gone.DeletionTimestamp = &at
	objects := []*cloud.ConfigPatch{
		object("z", ""), object("b-worker", cloudv1.RoleWorker), gone, object("y", ""),
		object("c-control", cloudv1.RoleControlPlane), object("a-worker", cloudv1.RoleWorker),
	}
	spec := &cloudv1.TenantSpec{ConfigPatches: []cloudv1.InlinePatch{{Name: "2", Patch: "second"}, {Name: "1", Patch: "first"}}}
	group := []cloudv1.InlinePatch{{Name: "g", Patch: "group"}}
	for role, want := range map[cloudv1.Role][]string{
		cloudv1.RoleWorker:       {"second", "first", "y", "z", "a-worker", "b-worker", "group"},
		cloudv1.RoleControlPlane: {"second", "first", "y", "z", "c-control", "group"},
	} {
		if got := cloud.Layers(spec, objects, role, group); !slices.Equal(got, want) {
			t.Errorf("%s: %v, want %v", role, got, want)
		}
	}
}
