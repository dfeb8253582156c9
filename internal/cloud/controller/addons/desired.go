package addons

import (
	"cmp"
	"fmt"
	"strings"
	"unicode"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/plugin"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// Builtin returns the add-ons that the server adds to a tenant. It must be a pure function, and their
// names must start with [cloudv1.BuiltinAddonPrefix]. A nil Builtin adds none.
type Builtin func(*cluster.Snapshot) []cloudv1.Addon

// desired returns all add-ons of a tenant, with their defaults.
func (b Builtin) desired(s *cluster.Snapshot) []cloudv1.Addon {
	list := plugin.Addons(s.Tenant.Spec, s.Desired(cloudv1.RoleControlPlane)+s.Desired(cloudv1.RoleWorker))
	if b != nil {
		list = append(list, b(s)...)
	}
	list = append(list, s.Tenant.Spec.Addons...)
	for i := range list {
		list[i].Namespace = cmp.Or(list[i].Namespace, "default")
	}
	return list
}

// inputs returns the value of status.observedAddons for s. It is empty only for a tenant that has never
// had an add-on, because a restore can bring back one that was removed.
func inputs(s *cluster.Snapshot, desired []cloudv1.Addon) string {
	if len(desired) == 0 && s.Tenant.Status.ObservedAddons == "" {
		return ""
	}
	return addon.Digest(desired, s.Bootstrap.RestoreUID, bootIDs(s))
}

// Problem returns why the current add-ons of a tenant are not ready, or empty strings.
func Problem(s *cluster.Snapshot, builtin Builtin) (reason, message string) {
	if s.Tenant.Status.ObservedAddons != inputs(s, builtin.desired(s)) {
		return cloudv1.ReasonAddonProgressing, "waiting for the add-ons to be applied"
	}
	c := cluster.Condition(s.Tenant.Status.Conditions, cloudv1.ConditionAddonsNotReady)
	if c.Status != meta.ConditionTrue {
		return "", ""
	}
	return c.Reason, c.Message
}

// summarize returns the worst problem, or empty strings.
func summarize(statuses []cloudv1.AddonStatus, unobserved error) (reason, message string) {
	if unobserved != nil {
		return cloudv1.ReasonAddonProgressing, shorten(unobserved.Error())
	}
	for _, level := range []struct {
		state  cloudv1.AddonState
		reason string
	}{
		{cloudv1.AddonFailed, cloudv1.ReasonAddonFailed},
		{cloudv1.AddonDegraded, cloudv1.ReasonAddonDegraded},
		{cloudv1.AddonProgressing, cloudv1.ReasonAddonProgressing},
	} {
		for _, s := range statuses {
			if s.State == level.state {
				return level.reason, "add-on " + s.Name + ": " + s.Message
			}
		}
	}
	return "", ""
}

// shorten turns untrusted text into one printable line of bounded length.
func shorten(text string) string {
	return strings.Join(strings.FieldsFunc(fmt.Sprintf("%.600s", text), func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) }), " ")
}
