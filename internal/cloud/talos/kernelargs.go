package talos

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"github.com/siderolabs/talos/pkg/machinery/config/types/v1alpha1"
)

// GRUB gets the kernel arguments of an installer image only if machine.install.grubUseUKICmdline is set,
// which is the default since Talos 1.12. Otherwise it gets machine.install.extraKernelArgs, which
// systemd-boot ignores. Talos rejects a configuration that has both.

// patchesInstaller reports whether a patch of in sets the installer, which replaces the tenant's schematic.
func patchesInstaller(in ConfigInput) bool {
	if !mentions(in.Patches, "install") {
		return false
	}
	policy, err := PatchedInstall(in)
	return err == nil && policy.Image != ""
}

// kernelArgPatches returns the patches that give the tenant's kernel arguments to GRUB, unless it gets
// them from the image. in may have such patches already, followed by those of a single machine.
func kernelArgPatches(in ConfigInput) []string {
	contract, err := parseContract(cmp.Or(in.Contract, in.TalosVersion))
	if err != nil || len(in.KernelArgs) == 0 {
		return nil
	}
	fromImage := contract.GrubUseUKICmdlineDefault()
	var present []string
	if mentions(in.Patches, "install") {
		cfg, err := preview(in, nil)
		if err != nil || cfg.Machine() == nil {
			return nil // Generating the configuration reports it.
		}
		fromImage = cfg.Machine().Install().GrubUseUKICmdline()
		present = cfg.Machine().Install().ExtraKernelArgs()
	}
	missing := missingArgs(in.KernelArgs, present)
	switch {
	case fromImage && slices.Equal(present, in.KernelArgs):
		return []string{installPatch(object{"extraKernelArgs": object{"$patch": "delete"}})}
	case !fromImage && len(missing) > 0:
		return []string{installPatch(object{"extraKernelArgs": missing})}
	}
	return nil
}

func missingArgs(want, have []string) []string {
	return slices.DeleteFunc(slices.Clone(want), func(arg string) bool { return slices.Contains(have, arg) })
}

// UpgradeConfig returns the running configuration with the kernel argument settings of the desired one,
// or nil if it has them already. version is the Talos version that runs.
func (p InstallPolicy) UpgradeConfig(running config.Provider, version string, desired []byte) ([]byte, error) {
	next, err := load(desired)
	if err != nil || running.Machine() == nil || next.Machine() == nil {
		return nil, err
	}
	have, want := running.Machine().Install(), next.Machine().Install()
	args, fromImage := want.ExtraKernelArgs(), want.GrubUseUKICmdline()
	if fromImage && OlderMinor(version, "1.12.0") { // It would reject the field.
		args, fromImage = p.kernelArgs, false
	}
	if fromImage == have.GrubUseUKICmdline() && slices.Equal(args, have.ExtraKernelArgs()) {
		return nil, nil
	}
	patched, err := running.PatchV1Alpha1(func(c *v1alpha1.Config) error {
		install := cmp.Or(c.MachineConfig.MachineInstall, &v1alpha1.InstallConfig{})
		install.InstallExtraKernelArgs = args //nolint:staticcheck // GRUB still needs it.
		if fromImage != have.GrubUseUKICmdline() {
			install.InstallGrubUseUKICmdline = &fromImage
		}
		c.MachineConfig.MachineInstall = install
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("set the kernel arguments: %w", err)
	}
	return patched.EncodeBytes(encoder.WithComments(encoder.CommentsDisabled))
}
