package cloud

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/resource"
)

// CustomizationOf returns the extensions and kernel arguments of t.
func CustomizationOf(t *Tenant) publishers.Schematic {
	return publishers.Schematic{Extensions: t.Spec.Extensions, KernelArgs: t.Spec.KernelArgs}
}

// Customized reports whether the schematic of t follows from its extensions and kernel arguments.
func Customized(t *Tenant) bool {
	return t.Spec.Schematic == "" && (t.Status.Customized || !CustomizationOf(t).IsZero())
}

// TenantSchematic returns the ID of the schematic that t asks for, or "" if each machine keeps its own.
func TenantSchematic(t *Tenant) string {
	if Customized(t) {
		return CustomizationOf(t).ID()
	}
	return t.Spec.Schematic
}

// GroupSchematic is like [TenantSchematic], for the machines of g.
func GroupSchematic(t *Tenant, g *NodeGroup) string {
	return cmp.Or(g.Spec.Schematic, TenantSchematic(t))
}

// BuildOf returns the Talos build that the specs give a new machine of g.
func BuildOf(t *Tenant, g *NodeGroup) publishers.TalosBuild {
	return publishers.TalosBuild{
		Version:   cmp.Or(g.Spec.TalosVersion, t.Spec.TalosVersion),
		Schematic: cmp.Or(GroupSchematic(t, g), publishers.PlainSchematic),
	}
}

// OverlayProblem returns why a schematic of only extensions and kernel arguments would not boot on m, or "".
func OverlayProblem(m *Machine) string {
	if m.Status.Schematic.Overlay == "" {
		return ""
	}
	return fmt.Sprintf("the machine boots with the overlay %s, which spec.extensions and spec.kernelArgs would remove; "+
		"give its node group a spec.schematic that has the overlay", m.Status.Schematic.Overlay)
}

const (
	maxExtensions = 64
	// maxKernelArgBytes leaves half of the kernel's command line to Talos.
	maxKernelArgBytes = 1024
)

var (
	extensionName = regexp.MustCompile(`^([a-z0-9-]{1,63}/)?[a-z0-9][a-z0-9._-]{0,99}$`)
	kernelArg     = regexp.MustCompile(`^[!-~]+$`)
)

func validateCustomization(t *Tenant, at *field.Path) (errs field.ErrorList) {
	s := CustomizationOf(t)
	if t.Spec.Schematic != "" && !s.IsZero() {
		errs = append(errs, field.Forbidden(at.Child("schematic"), "cannot be combined with spec.extensions or spec.kernelArgs"))
	}
	if len(s.Extensions) > maxExtensions {
		return append(errs, field.TooMany(at.Child("extensions"), len(s.Extensions), maxExtensions))
	}
	for i, name := range s.Extensions {
		if !extensionName.MatchString(name) {
			errs = append(errs, field.Invalid(at.Child("extensions").Index(i), resource.Truncate(name), "must be the name of an extension, such as iscsi-tools"))
		}
	}
	if len(strings.Join(s.KernelArgs, " ")) > maxKernelArgBytes {
		return append(errs, field.TooLong(at.Child("kernelArgs"), "", maxKernelArgBytes))
	}
	for i, arg := range s.KernelArgs {
		if !kernelArg.MatchString(arg) {
			errs = append(errs, field.Invalid(at.Child("kernelArgs").Index(i), resource.Truncate(arg), "must be one argument of printable ASCII, without spaces"))
		}
	}
	return errs
}

// kernelLinkNames is the kernel argument with which links are named like eth0 instead of enp2s0.
const kernelLinkNames = "net.ifnames=0"

// CheckLinkNames returns an error if the new kernel arguments would rename a link that the configuration
// of a running machine of g refers to. That machine would boot without its network settings. followed is
// true if g has the old kernel arguments, and false if it has an image whose arguments are unknown.
func (c TenantChange) CheckLinkNames(g *NodeGroup, followed bool) error {
	listed := slices.Contains(c.New.Spec.KernelArgs, kernelLinkNames)
	if followed && listed == slices.Contains(c.Old.Spec.KernelArgs, kernelLinkNames) {
		return nil
	}
	renamed, cause := "eth", "without"
	if listed {
		renamed, cause = "en", "with"
	}
	sources := configSources{c.Old, c.Groups, c.Patches}
	for _, m := range activeMembers(g, c.Machines) {
		config := strings.Join(append(sources.machineCheck(m).Patches, SettingsOf(m).Entry.Link), "\n")
		// The images for cloud platforms have the argument in any case.
		setElsewhere := cmp.Or(m.Status.Platform, "metal") != "metal" || strings.Contains(config, kernelLinkNames)
		keepsNames := !followed && !listed && setElsewhere
		if !configured(m) || keepsNames || m.Status.Schematic.ID == TenantSchematic(c.New) {
			continue
		}
		for _, link := range m.Status.Network.Links {
			if strings.HasPrefix(link.Name, renamed) && strings.Contains(config, link.Name) {
				return fmt.Errorf("the tenant's spec.kernelArgs, %s %s, would rename the link %s of machine %s, which a patch or "+
					"spec.machines refers to; first select that link by its MAC address", cause, kernelLinkNames, link.Name, DisplayName(m))
			}
		}
	}
	return nil
}
