package api

import (
	"cmp"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/kernel/resource"
)

func validateAddons(c *tenantChange) field.ErrorList {
	addons, plugins := c.New.Spec.Addons, c.New.Spec.Plugins
	unchanged := c.Old != nil && slices.Equal(addons, c.Old.Spec.Addons) && plugins == c.Old.Spec.Plugins
	if unchanged || len(addons) == 0 {
		return nil
	}
	return resource.Compute(c.Tx, "addons:"+addon.Digest(addons, plugins), func() field.ErrorList { return cloud.ValidateAddons(addons, plugins) })
}

func redactAddons(addons []cloudv1.Addon) []cloudv1.Addon {
	addons = slices.Clone(addons)
	for i, a := range addons {
		if a.Values != "" {
			addons[i].Values = cloudv1.Redacted
		}
		if a.Manifest != "" {
			addons[i].Manifest = cloudv1.Redacted
		}
	}
	return addons
}

// restoreAddons keeps the stored text where a client has sent back a redacted one.
func restoreAddons(addons, old []cloudv1.Addon) []cloudv1.Addon {
	addons = slices.Clone(addons)
	for _, stored := range old {
		i := slices.IndexFunc(addons, func(a cloudv1.Addon) bool { return a.Name == stored.Name })
		if i >= 0 && addons[i].Values == cloudv1.Redacted {
			addons[i].Values = cmp.Or(stored.Values, cloudv1.Redacted)
		}
		if i >= 0 && addons[i].Manifest == cloudv1.Redacted {
			addons[i].Manifest = cmp.Or(stored.Manifest, cloudv1.Redacted)
		}
	}
	return addons
}
