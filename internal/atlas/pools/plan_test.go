package pools

import (
	"net/netip"
	"reflect"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
)

func TestPlanKeys(t *testing.T) {
	address, monitors := netip.MustParseAddr("192.0.2.1"), []string{"192.0.2.9:3300"}
	disk, self := metalv1.VMNamespace("a"), holder{"mine", "ceph", "h1", 1}
	userOf := func(h holder) ceph.User {
		return ceph.User{Name: h.userName("rbd", accessTo(disk, address)), Namespace: disk, Digest: "digest"}
	}
	own, beforeJoin := userOf(self), userOf(holder{"mine", "ceph", "h1", 0})
	ofOtherHost, ofOtherPool, foreign := userOf(holder{"mine", "ceph", "h2", 1}), userOf(holder{"mine", "old", "h1", 1}), userOf(holder{"theirs", "ceph", "h1", 1})
	guessed := beforeJoin
	guessed.Digest = "guess"
	one := []string{disk}
	for name, tc := range map[string]struct {
		wanted, inUse bool
		has           ceph.User
		users         []ceph.User
		want          keyPlan
	}{
		"new":                    {wanted: true, want: keyPlan{grant: one}},
		"at rest":                {wanted: true, has: own, users: []ceph.User{own}},
		"not delivered":          {wanted: true, users: []ceph.User{own}, want: keyPlan{grant: one}},
		"removed from Ceph":      {wanted: true, has: own, want: keyPlan{grant: one}},
		"no longer needed":       {has: own, users: []ceph.User{own}, want: keyPlan{drop: one, revoke: []string{own.Name}}},
		"dropped before a crash": {users: []ceph.User{own}, want: keyPlan{revoke: []string{own.Name}}},
		"users of others":        {users: []ceph.User{ofOtherHost, ofOtherPool, foreign}},
		"unknown VM":             {inUse: true, has: own, users: []ceph.User{own}, want: keyPlan{lingering: true}},
		"unknown VM, old key":    {inUse: true, has: beforeJoin, users: []ceph.User{beforeJoin}, want: keyPlan{one, nil, []string{beforeJoin.Name}, true}},
		"adopted":                {wanted: true, has: foreign, users: []ceph.User{foreign}, want: keyPlan{grant: one, revoke: []string{foreign.Name}}},
		"claimed":                {inUse: true, has: own, want: keyPlan{lingering: true}},
		"claimed with a guess":   {inUse: true, has: guessed, users: []ceph.User{beforeJoin}, want: keyPlan{lingering: true}},
		"stolen":                 {inUse: true, has: ofOtherHost, users: []ceph.User{ofOtherHost}, want: keyPlan{lingering: true}},
	} {
		f := &keyFacts{holder: self, pool: "rbd", monitors: monitors, has: &metalv1.StorageKeyList{Address: address}, users: tc.users}
		if tc.wanted {
			f.wanted = one
		}
		if tc.has.Name != "" {
			f.has.Keys = []metalv1.StorageKey{{Namespace: disk, Monitors: monitors, Pool: "rbd", User: tc.has.Name, Digest: tc.has.Digest, InUse: tc.inUse}}
		}
		if got := planKeys(f); !reflect.DeepEqual(got, tc.want) {
			t.Errorf("%s: got %+v, want %+v", name, got, tc.want)
		}
	}
}
