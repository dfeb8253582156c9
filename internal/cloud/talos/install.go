package talos

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/publishers"
)

// minInstallDisk is the size below which Talos warns that its disk is too small.
const minInstallDisk = 6 << 30

var (
	virtualDisk      = regexp.MustCompile(`^/dev/(loop|z?ram|dm-|md|nbd|rbd)\d`)
	installFields    = regexp.MustCompile(`install|[eE]ncryption|network|kind`)
	factoryInstaller = regexp.MustCompile(`installer(?:-secureboot)?/([0-9a-f]{64})(?:$|[:@])`)
)

// InstallPolicy is what the specs and patches of a node group say about installing Talos. Whatever
// it leaves open is decided for each machine.
type InstallPolicy struct {
	// Disk, DiskSelector and Image are zero unless a patch sets them.
	Disk         string
	DiskSelector bool
	Image        string
	// Schematic is the Image Factory schematic ID in the spec, if any. Image takes precedence.
	Schematic    string
	TalosVersion string
	// Customized is true if the installer follows from the tenant's extensions and kernel arguments.
	Customized bool
	// Encrypt is true if the spec asks for encrypted system volumes.
	Encrypt bool
	// PatchEncrypts lists the system volumes whose encryption is left to a patch.
	PatchEncrypts []string

	localVolumeEncryption []string // patches
	minSystemDisk         uint64   // in bytes

	network    networkPolicy
	media      mediaPolicy
	kernelArgs []string // those of Schematic, if they are known
}

// InstallPolicyOf returns the policy of a node group. objects are the tenant's config patches.
func InstallPolicyOf(t *cloud.Tenant, objects []*cloud.ConfigPatch, g *cloud.NodeGroup) (InstallPolicy, error) {
	in := InputOf(t, objects, g)
	p, err := PatchedInstall(in)
	p.Schematic = cloud.GroupSchematic(t, g)
	p.Customized = cloud.Customized(t) && g.Spec.Schematic == "" && p.Image == ""
	if p.Customized {
		p.kernelArgs = t.Spec.KernelArgs
	}
	_, group := cloud.SplitName(g.Name)
	p.media = mediaPolicy{input: in, objects: objects, group: group}
	p.Encrypt = t.Spec.DiskEncryption == cloudv1.DiskEncryptionLUKS2
	return p, err
}

// PatchedInstall returns the policy that results from the patches of in.
func PatchedInstall(in ConfigInput) (InstallPolicy, error) {
	contract, err := parseContract(cmp.Or(in.Contract, in.TalosVersion))
	if err != nil {
		return InstallPolicy{}, err
	}
	p := InstallPolicy{TalosVersion: in.TalosVersion}
	p.network = networkPolicy{contract: contract, hostnameDocument: contract.MultidocNetworkConfigSupported()}
	// Avoid generating a configuration if no patch mentions a field that affects the policy.
	if !slices.ContainsFunc(in.Patches, func(patch string) bool { return installFields.MatchString(patch) }) {
		return p, nil
	}
	// Replacing the defaults with a marker reveals a patch that sets a field to its default value.
	const marker = "unpatched"
	in.Patches = slices.Concat([]string{installPatch(map[string]any{"disk": marker, "image": marker})}, in.Patches)
	cfg, err := preview(in, nil)
	if err != nil {
		return p, err
	}
	p.minSystemDisk = minSystemDisk(cfg)
	p.PatchEncrypts = encryptedVolumes(cfg)
	if p.localVolumeEncryption, err = localVolumeEncryption(cfg); err != nil {
		return p, err
	}
	p.network = networkPolicyOf(cfg, contract)
	if raw := cfg.RawV1Alpha1(); raw != nil && raw.MachineConfig != nil && raw.MachineConfig.MachineInstall != nil {
		install := raw.MachineConfig.MachineInstall
		p.DiskSelector = install.InstallDiskSelector != nil
		if install.InstallDisk != marker {
			p.Disk = install.InstallDisk
		}
		if install.InstallImage != marker {
			p.Image = install.InstallImage
		}
	}
	return p, nil
}

// Choose decides how to install Talos on m, from its spec and its observed hardware. If there is no
// safe choice, it returns the previous one with Error set.
func (p InstallPolicy) Choose(m *cloud.Machine) cloudv1.Install {
	previous := *cmp.Or(m.Status.Install, &cloudv1.Install{})
	previous.Error = p.mediaProblem(m)
	previous.WrongMedia = previous.Error != ""
	if previous.WrongMedia {
		return previous
	}
	disks := m.Status.Hardware.BlockDevices
	override := m.Spec.InstallDisk
	source := "the machine's spec.installDisk"
	if s := m.Status.Settings; override == "" && s != nil {
		override = s.Entry.InstallDisk
		source = "its installDisk in the node group's spec.machines"
	}
	disk, problem := p.chooseDisk(override, source, disks)
	if problem == "" && m.Status.ConfigDigest == "" {
		problem = p.localVolumeProblem(disk, disks)
	}
	if m.Status.HadDataDisks && !isInstalled(m) && m.Spec.InstallDisk == "" {
		// With the system disk gone, a data disk may be the only candidate, or may have taken its name.
		problem = "the system disk is lost and other disks may hold data, so set the machine's spec.installDisk"
	}
	if problem != "" {
		previous.Error = problem + "; its writable disks: " + describeDisks(disks)
		return previous
	}
	out := cloudv1.Install{Encrypted: p.Encrypt}
	if p.DiskSelector || disk != cmp.Or(p.Disk, defaultInstallDisk) {
		out.Disk = disk
	}
	if image := p.Installer(m.Status, p.TalosVersion); p.Image == "" && image != installImage(p.TalosVersion) {
		out.Image = image
	}
	return out
}

// chooseDisk returns the install disk, or the reason why none can be chosen. Both are empty if a disk
// selector leaves the choice to Talos. override is the disk requested for this machine, if any, and
// source names the setting that requested it.
func (p InstallPolicy) chooseDisk(override, source string, disks []cloudv1.BlockDevice) (disk, problem string) {
	find := func(path string) int {
		return slices.IndexFunc(disks, func(d cloudv1.BlockDevice) bool { return d.Name == path || slices.Contains(d.Links, path) })
	}
	system := slices.IndexFunc(disks, func(d cloudv1.BlockDevice) bool { return d.SystemDisk })
	suitable := SuitableDisks(disks)
	switch {
	case override != "" && find(override) < 0:
		return "", fmt.Sprintf("the machine has no disk %s, so correct %s", override, source)
	case override != "" && system >= 0 && find(override) != system:
		return "", fmt.Sprintf("Talos is already installed on %s, so wipe that disk or clear %s", disks[system].Name, source)
	case override != "":
		return override, ""
	case p.DiskSelector:
		return "", ""
	case p.Disk != "" && system < 0 && find(p.Disk) < 0:
		return "", fmt.Sprintf("the machine has no disk %s, so correct the patch that sets machine.install.disk or set the machine's spec.installDisk", p.Disk)
	case p.Disk != "":
		return p.Disk, ""
	case system >= 0:
		return disks[system].Name, ""
	case len(suitable) == 0:
		return "", fmt.Sprintf("no internal disk has at least %d GiB, so add one or set the machine's spec.installDisk", minInstallDisk>>30)
	case len(suitable) > 1:
		return "", "several disks are suitable, so set the machine's spec.installDisk or patch machine.install.diskSelector"
	}
	return suitable[0].Name, ""
}

// SuitableDisks returns the internal disks that are large enough for Talos.
func SuitableDisks(disks []cloudv1.BlockDevice) []cloudv1.BlockDevice {
	return slices.DeleteFunc(slices.Clone(disks), func(d cloudv1.BlockDevice) bool {
		return d.Transport == "usb" || d.Transport == "iscsi" || d.Size < minInstallDisk || virtualDisk.MatchString(d.Name)
	})
}

func describeDisks(disks []cloudv1.BlockDevice) string {
	var items []string
	for _, d := range disks {
		items = append(items, fmt.Sprintf("%s (%s, %d GiB)", d.Name, cmp.Or(d.Transport, d.Type), d.Size>>30))
	}
	return cmp.Or(strings.Join(items, ", "), "none")
}

// Patches returns the patches that turn the node group's configuration into that of m.
func (p InstallPolicy) Patches(m *cloud.Machine) (patches []string) {
	choice := cmp.Or(m.Status.Install, &cloudv1.Install{})
	install := map[string]any{}
	if choice.Disk != "" {
		install["disk"] = choice.Disk
		if p.DiskSelector {
			install["diskSelector"] = map[string]any{"$patch": "delete"} // A selector overrides the disk.
		}
	}
	if choice.Image != "" && p.Image == "" {
		install["image"], _ = AtVersion(choice.Image, p.TalosVersion)
	}
	if len(install) > 0 {
		patches = append(patches, installPatch(install))
	}
	if choice.Encrypted {
		patches = append(patches, encryptionPatches(p.PatchEncrypts)...)
		patches = append(patches, p.localVolumeEncryption...)
	}
	return append(patches, p.network.patches(m.Status.Settings)...)
}

// SettingsProblem returns why a machine that has no configuration yet cannot be given s, or "".
func (p InstallPolicy) SettingsProblem(s *cloudv1.ResolvedSettings) string {
	return p.network.problem(s)
}

func installPatch(install map[string]any) string {
	return patchOf(object{"machine": object{"install": install}})
}

type object = map[string]any

func patchOf(document object) string {
	text, _ := json.Marshal(document) // Plain values always marshal.
	return string(text)
}

// Installer returns the image that installs a Talos version on a machine. Unless the policy says
// otherwise, the machine keeps the schematic that it runs.
func (p InstallPolicy) Installer(s cloudv1.MachineStatus, version string) string {
	if p.Image != "" {
		image, _ := AtVersion(p.Image, version)
		return image
	}
	schematic := cmp.Or(p.schematicFor(s.Schematic), s.Schematic.ID, publishers.PlainSchematic)
	name := cmp.Or(s.Platform, "metal") + "-installer"
	if s.SecureBoot {
		name += "-secureboot"
	} else if schematic == publishers.PlainSchematic {
		return installImage(version)
	}
	return fmt.Sprintf("factory.talos.dev/%s/%s:v%s", name, schematic, version)
}

// NextSchematic returns the schematic that a machine running the given one should change to, or "".
// A machine that Freehold adopted rather than installed keeps its schematic under a patched image,
// unless that image's schematic differs from the one in the machine's configuration.
func (p InstallPolicy) NextSchematic(running cloudv1.Schematic, adopted bool) string {
	want := p.schematicFor(running)
	if p.Image != "" {
		want = schematicOf(p.Image)
		if adopted && (running.Installer == "" || schematicOf(running.Installer) == want) {
			return ""
		}
	}
	if want == SchematicID(running) {
		return ""
	}
	return want
}

// schematicFor returns p.Schematic, or "" if that would remove an overlay without anyone having asked for it.
func (p InstallPolicy) schematicFor(running cloudv1.Schematic) string {
	if p.Customized && running.Overlay != "" {
		return ""
	}
	return p.Schematic
}

// SchematicID returns the ID of the schematic that a machine runs, even if that is the plain Talos image.
func SchematicID(running cloudv1.Schematic) string {
	return cmp.Or(running.ID, publishers.PlainSchematic)
}

// schematicOf returns the schematic of an installer image, or "" if it is unknown.
func schematicOf(image string) string {
	if match := factoryInstaller.FindStringSubmatch(image); match != nil {
		return match[1]
	}
	if strings.HasPrefix(image, "ghcr.io/siderolabs/installer:") {
		return publishers.PlainSchematic
	}
	return ""
}

// CheckVersion returns an error if a patch pins the installer to an image that is not known to
// install p.TalosVersion.
func (p InstallPolicy) CheckVersion() error {
	if _, ok := AtVersion(p.Image, p.TalosVersion); ok || p.Image == "" || VersionOf(p.Image) == p.TalosVersion {
		return nil
	}
	return fmt.Errorf("a patch pins machine.install.image by digest or by a tag that is not a version, so no machine would change; "+
		"first remove that patch or give its image the tag v%s, optionally followed by a digest", p.TalosVersion)
}
