package api

import (
	"fmt"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// validateVMImage rejects an image that the group's new VMs could not join from. Unlike a registered
// machine, such a VM would never answer, so nothing could report the cause.
func (v validator) validateVMImage(c *nodeGroupChange, t tenantSnapshot) (field.ErrorList, error) {
	image, err := v.vmImage(c.Tx, c.New)
	if err != nil || image.Name == "" {
		return nil, err
	}
	old, err := v.vmImage(c.Tx, c.Old)
	if err != nil {
		return nil, err
	}
	if image == old && c.New.Spec.Count <= c.Old.Spec.Count {
		return nil, nil
	}
	if image != old && image.TalosVersion == "" && !image.Default {
		c.Warnings = append(c.Warnings, fmt.Sprintf("the Talos version of image %q is unknown; VMs may never join unless it is %s",
			image.Name, cloud.BuildOf(t.tenant, c.New).Version))
	}
	if problem := vmImageProblem(c.Tx, t.tenant, t.patches, c.New, image); problem != "" {
		return field.ErrorList{field.Invalid(field.NewPath("spec", "providerConfig", "image"), image.Name, problem)}, nil
	}
	return nil, nil
}

// warnOfVMImages warns if an upgrade leaves a group with an image from which no VM could be replaced.
func (v validator) warnOfVMImages(c *tenantChange, change cloud.TenantChange) error {
	for _, g := range change.Groups {
		image, err := v.vmImage(c.Tx, g)
		if err != nil {
			return err
		}
		if problem := vmImageProblem(c.Tx, c.New, change.Patches, g, image); problem != "" {
			c.Warnings = append(c.Warnings, fmt.Sprintf("new VMs of node group %q cannot join: %s", cluster.GroupName(g), problem))
		}
	}
	return nil
}

// vmImage returns the image that g names, if any. g may be nil.
func (v validator) vmImage(r store.Reader, g *cloud.NodeGroup) (cloud.VMImage, error) {
	if g == nil || g.Spec.ProviderClass != cloud.ClassAtlas || v.rules.VMImage == nil {
		return cloud.VMImage{}, nil
	}
	return v.rules.VMImage(r, g.Spec.ProviderConfig)
}

func vmImageProblem(tx *resource.Tx, t *cloud.Tenant, patches []*cloud.ConfigPatch, g *cloud.NodeGroup, image cloud.VMImage) string {
	if image.TalosVersion == "" {
		return ""
	}
	return resource.Compute(tx, "image:"+g.Name+":"+image.TalosVersion, func() string {
		policy, err := talos.InstallPolicyOf(t, patches, g)
		if err == nil {
			err = policy.CheckDiskImage(image.TalosVersion)
		}
		switch {
		case err == nil:
			return ""
		case image.Default:
			return err.Error() + "; name another image, or change the server's --provider-defaults"
		}
		return err.Error() + "; omit the image to get the matching one"
	})
}
