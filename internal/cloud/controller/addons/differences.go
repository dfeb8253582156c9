package addons

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// Installed is what a cluster records about its add-ons.
type Installed struct {
	builtin Builtin
	// releases is nil if the cluster could not be read.
	releases map[string]*release
}

// Observe reads the add-ons of the cluster of s. It changes nothing, and may be called during a reconcile.
func (r *Reconciler) Observe(ctx context.Context, s *cluster.Snapshot) Installed {
	installed := Installed{builtin: r.Builtin}
	client, err := r.Connect(ctx, s, r.Timing.APIProbeTimeout)
	if err == nil {
		defer client.Close()
		installed.releases, _, err = (&kube{client: client}).listReleases(ctx)
	}
	if err != nil {
		r.Logger.DebugContext(ctx, "cannot read the installed add-ons", "tenant", s.Tenant.Name, "error", err)
	}
	return installed
}

// Readable reports whether the cluster could be read.
func (in Installed) Readable() bool { return in.releases != nil }

// Differences lists the add-ons for which reconciling s could undo a change that a user has made.
func (in Installed) Differences(s *cluster.Snapshot) (found []meta.FieldDifference) {
	desired := in.builtin.desired(s)
	if !in.Readable() && inputs(s, desired) != "" {
		return []meta.FieldDifference{{Field: "add-ons", Stored: "managed", Observed: "unreadable"}}
	}
	describe := func(version, spec string) string { return shorten(fmt.Sprintf("%s spec %.8s", version, spec)) }
	add := func(name, stored, observed string) {
		found = append(found, meta.FieldDifference{Field: "add-on " + name, Stored: stored, Observed: observed})
	}
	others := maps.Clone(in.releases)
	maps.DeleteFunc(others, func(_ string, r *release) bool { return r.removing() })
	for _, a := range desired {
		r := others[a.Name]
		delete(others, a.Name)
		spec := addon.Digest(a)
		listed := slices.ContainsFunc(s.Tenant.Spec.Addons, func(other cloudv1.Addon) bool { return other.Name == a.Name })
		followsServer := strings.HasPrefix(a.Name, cloudv1.BuiltinAddonPrefix)
		switch {
		case r == nil && listed:
			add(a.Name, describe(a.Chart.Version, spec), "")
		case r != nil && r.Spec != spec && !followsServer:
			add(a.Name, describe(a.Chart.Version, spec), describe(r.Version, r.Spec))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(others)) {
		r := others[name]
		if r.Manager == managerOf(s) {
			add(name, "", describe(r.Version, r.Spec))
		}
	}
	return found
}

// Manage makes the controller look at a tenant's cluster, even if the database knows of no add-on there.
func Manage(tx store.Tx, tenant string) error {
	t, err := cloud.Tenants.Get(tx, tenant)
	if err != nil {
		return fmt.Errorf("read tenant %s: %w", tenant, err)
	}
	t.Status.ObservedAddons = "outdated"
	return cloud.Tenants.Update(tx, t)
}
