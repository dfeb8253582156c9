package vms

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/crypto/ssh"
	"k8s.io/apimachinery/pkg/api/validate/content"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxSSHKeyTotal keeps a create request below the host's limit of 1 MiB.
const maxSSHKeyTotal = 128 << 10

const egressUplink = "uplink"

const cannotChange = "cannot be changed; create a new VM instead"

var (
	specPath    = field.NewPath("spec")
	networkPath = specPath.Child("network")
)

func validate(c *change, mesh netip.Prefix) (field.ErrorList, error) {
	// Once set, the tenant label cannot change, because it keeps the user data redacted.
	const tenant = cloudv1.LabelTenant
	if c.Old != nil && c.Old.Labels[tenant] != "" && c.New.Labels[tenant] != c.Old.Labels[tenant] {
		return field.ErrorList{field.Forbidden(field.NewPath("metadata", "labels").Key(tenant), "cannot be changed")}, nil
	}
	if c.Old != nil && resource.EqualJSON(c.New.Spec, c.Old.Spec) {
		return nil, nil
	}
	s := &c.New.Spec
	volumeErrs, err := volumes.Admit(c.Tx, c.Old, c.New)
	if err != nil {
		return nil, err
	}
	deviceErrs, err := admitDevices(c)
	if err != nil {
		return nil, err
	}
	if warning := describeBypass(s); warning != "" {
		c.Warnings = append(c.Warnings, warning)
	}
	failoverErrs, err := validateFailover(c.Tx, s)
	if err != nil {
		return nil, err
	}
	errs := slices.Concat(validateSpec(s), volumeErrs, deviceErrs, failoverErrs, addresses.ValidateFirewall(c.New, mesh))
	if c.Old != nil {
		addressErrs, err := addresses.AdmitChange(c.Tx, c.Old, c.New)
		attachedErrs, attachedErr := validateAttached(c.Tx, c.Old, s)
		poolErrs, poolErr := admitPoolChange(c)
		return slices.Concat(errs, validateUpdate(s, c.Old), addressErrs, attachedErrs, poolErrs), cmp.Or(err, attachedErr, poolErr)
	}
	if err := warnOfBridgedName(c); err != nil {
		return nil, err
	}
	for _, check := range []func(store.Reader, *atlas.VM) (field.ErrorList, error){checkNotUnknown, validateSource, validatePool, addresses.Admit} {
		more, err := check(c.Tx, c.New)
		if err != nil {
			return nil, err
		}
		errs = append(errs, more...)
	}
	return errs, nil
}

// checkNotUnknown returns a conflict if a host has an unknown VM with the name of a new one. Applying
// a manifest or a tenant again after a restore would otherwise duplicate its VMs.
func checkNotUnknown(r store.Reader, vm *atlas.VM) (field.ErrorList, error) {
	host, difference, err := atlas.FindUnknown(r, vm.Name)
	if err != nil || host == "" {
		return nil, err
	}
	return nil, rest.Conflict("host %s already has a VM named %q, which the database lacks; %s", host, vm.Name, differences.Hint(difference))
}

// validateSource checks the image, snapshot or backup of a new VM.
func validateSource(r store.Reader, vm *atlas.VM) (field.ErrorList, error) {
	s := &vm.Spec
	name := s.Image
	path := specPath.Child("image")
	switch {
	case startsBlank(vm) && firstDisc(s) != "":
		return nil, nil
	case startsBlank(vm):
		return field.ErrorList{field.Required(path, "name an image, or set spec.snapshot or spec.backup, or put an installer into spec.cdroms")}, nil
	case s.Image == "":
		return validateClone(r, s)
	case s.Snapshot != "":
		return field.ErrorList{field.Forbidden(specPath.Child("snapshot"), "cannot be combined with spec.image")}, nil
	case s.Backup != "":
		return field.ErrorList{field.Forbidden(specPath.Child("backup"), "cannot be combined with spec.image")}, nil
	}
	switch obj, err := r.Get(atlas.Images.Kind.Name, name); {
	case errors.Is(err, store.ErrNotFound) && images.InCatalog(s.Image):
		return nil, nil // the image is created together with the VM
	case errors.Is(err, store.ErrNotFound):
		choices, err := images.DescribeChoices(r)
		return field.ErrorList{field.Invalid(path, resource.Truncate(name), "no such image; "+choices)}, err
	case err != nil:
		return nil, err
	case obj.Deleting():
		return field.ErrorList{field.Invalid(path, name, "is being deleted")}, nil
	}
	source, err := images.Resolve(r, name)
	return append(validateBoot(s, source.Content), validateDiskFits(s, source.Content.DiskMiB, name)...), err
}

func validateDiskFits(s *atlasv1.VirtualMachineSpec, needMiB int64, source string) field.ErrorList {
	if s.DiskMiB >= needMiB {
		return nil
	}
	return field.ErrorList{field.Invalid(specPath.Child("diskMiB"), s.DiskMiB, fmt.Sprintf("must be at least %s, the size of %q", atlas.FormatMiB(needMiB), source))}
}

func validateUpdate(s *atlasv1.VirtualMachineSpec, vm *atlas.VM) (errs field.ErrorList) {
	old := &vm.Spec
	immutable := func(path *field.Path, same bool) {
		if !same {
			errs = append(errs, field.Forbidden(path, cannotChange))
		}
	}
	immutable(specPath.Child("image"), s.Image == old.Image)
	immutable(specPath.Child("snapshot"), s.Snapshot == old.Snapshot)
	immutable(specPath.Child("backup"), s.Backup == old.Backup)
	immutable(specPath.Child("hostname"), s.Hostname == old.Hostname)
	immutable(specPath.Child("userData"), s.UserData == old.UserData)
	immutable(specPath.Child("userDataBase64"), s.UserDataBase64 == old.UserDataBase64)
	immutable(specPath.Child("streamNode"), s.StreamNode == old.StreamNode)
	immutable(networkPath.Child("name"), s.Network.Name == old.Network.Name)
	if s.Restarts < old.Restarts {
		errs = append(errs, field.Invalid(specPath.Child("restarts"), s.Restarts, fmt.Sprintf("cannot decrease from %d", old.Restarts)))
	}
	// An increase for which no host has reserved space can still be reverted.
	var floor int64
	for _, r := range vm.Status.Reservations {
		floor = max(floor, r.DiskMiB)
	}
	if s.DiskMiB < min(floor, old.DiskMiB) {
		errs = append(errs, field.Invalid(specPath.Child("diskMiB"), s.DiskMiB, fmt.Sprintf("must be at least %s: a disk cannot shrink", atlas.FormatMiB(floor))))
	}
	return errs
}

// validateSpec checks the fields of a defaulted spec that depend on nothing else.
func validateSpec(s *atlasv1.VirtualMachineSpec) field.ErrorList {
	errs := slices.Concat(
		between(specPath.Child("cpuMillicores"), s.CPUMillicores, metalv1.MinCPUMillicores, metalv1.MaxCPUMillicores),
		sizeBetween(specPath.Child("memoryMiB"), s.MemoryMiB, metalv1.MinMemoryMiB, metalv1.MaxMemoryMiB),
		sizeBetween(specPath.Child("diskMiB"), s.DiskMiB, metalv1.MinDiskMiB, metalv1.MaxDiskMiB),
		between(specPath.Child("diskLimits", "throughputMiBps"), s.DiskLimits.ThroughputMiBps, 0, metalv1.MaxDiskMiBps),
		between(specPath.Child("diskLimits", "iops"), s.DiskLimits.IOPS, 0, metalv1.MaxDiskIOPS),
		between(networkPath.Child("privateMbps"), int64(s.Network.PrivateMbps), 0, metalv1.MaxNetworkMbps),
		between(networkPath.Child("publicMbps"), int64(s.Network.PublicMbps), 0, metalv1.MaxNetworkMbps),
		oneOf(specPath.Child("power"), s.Power, atlasv1.PowerRunning, atlasv1.PowerStopped, atlasv1.PowerPaused),
		oneOf(networkPath.Child("egress"), s.Network.Egress, egressUplink, "mesh", "none"),
		invalid(networkPath.Child("name"), s.Network.Name, validation.IsDNS1123Label(s.Network.Name)),
		validateHostname(s.Hostname), validateSSHKeys(s.SSHKeys, specPath.Child("sshKeys")), validateUserData(s), validateMetadata(s.Metadata),
		validatePlacement(s.Placement), validateVolumes(s.Volumes), validateHardware(s.Hardware, len(s.CDROMs)), validateNICs(s.NICs),
	)
	if s.Restarts < 0 {
		errs = append(errs, field.Invalid(specPath.Child("restarts"), s.Restarts, "must not be negative"))
	}
	return errs
}

func between(path *field.Path, value, low, high int64) field.ErrorList {
	if value >= low && value <= high {
		return nil
	}
	return field.ErrorList{field.Invalid(path, value, fmt.Sprintf("must be between %d and %d", low, high))}
}

func sizeBetween(path *field.Path, mib, low, high int64) field.ErrorList {
	if mib >= low && mib <= high {
		return nil
	}
	return field.ErrorList{field.Invalid(path, mib, fmt.Sprintf("must be between %s and %s", atlas.FormatMiB(low), atlas.FormatMiB(high)))}
}

func oneOf[S ~string](path *field.Path, value S, allowed ...S) field.ErrorList {
	if slices.Contains(allowed, value) {
		return nil
	}
	return field.ErrorList{field.NotSupported(path, resource.Truncate(string(value)), allowed)}
}

func invalid(path *field.Path, value string, messages []string) field.ErrorList {
	if len(messages) == 0 {
		return nil
	}
	return field.ErrorList{field.Invalid(path, resource.Truncate(value), messages[0])}
}

func validateHostname(name string) field.ErrorList {
	const maxLength = 253
	// Reject non-ASCII characters first, because ToLower maps some of them to ASCII letters.
	valid := len(name) <= maxLength && !strings.ContainsFunc(name, func(r rune) bool { return r > 'z' })
	for label := range strings.SplitSeq(name, ".") {
		valid = valid && len(validation.IsDNS1123Label(strings.ToLower(label))) == 0
	}
	if valid {
		return nil
	}
	return field.ErrorList{field.Invalid(specPath.Child("hostname"), resource.Truncate(name),
		"must be at most 253 characters: dot-separated labels of 1 to 63 letters, digits or hyphens that do not start or end with a hyphen")}
}

func validateSSHKeys(keys []string, path *field.Path) (errs field.ErrorList) {
	// cloud-init splits an authorized_keys file at any of these.
	const lineBreaks = "\x00\n\v\f\r\x1c\x1d\x1e\u0085\u2028\u2029"
	switch {
	case len(keys) > metalv1.MaxSSHKeys:
		return field.ErrorList{field.TooMany(path, len(keys), metalv1.MaxSSHKeys)}
	case len(strings.Join(keys, "")) > maxSSHKeyTotal:
		return field.ErrorList{field.TooLong(path, "", maxSSHKeyTotal)}
	}
	for i, key := range keys {
		switch _, _, _, _, err := ssh.ParseAuthorizedKey([]byte(key)); {
		case len(key) > metalv1.MaxSSHKey:
			errs = append(errs, field.TooLong(path.Index(i), "", metalv1.MaxSSHKey))
		case strings.Contains(key, "PRIVATE KEY-----"):
			errs = append(errs, field.Invalid(path.Index(i), field.OmitValueType{}, "is a private key; use the public key, whose file name usually ends in .pub"))
		case err != nil || strings.ContainsAny(key, lineBreaks):
			errs = append(errs, field.Invalid(path.Index(i), field.OmitValueType{}, `must be one line of an authorized_keys file, such as "ssh-ed25519 AAAA… name"`))
		}
	}
	return errs
}

func validateUserData(s *atlasv1.VirtualMachineSpec) field.ErrorList {
	text := specPath.Child("userData")
	binary := specPath.Child("userDataBase64")
	switch decoded, err := base64.StdEncoding.DecodeString(s.UserDataBase64); {
	case s.UserData == redacted:
		return field.ErrorList{field.Invalid(text, redacted, "is a placeholder; read the VM with the edit role to get its user data")}
	case len(s.UserData) > metalv1.MaxUserData:
		return field.ErrorList{field.TooLong(text, "", metalv1.MaxUserData)}
	case s.UserData != "" && s.UserDataBase64 != "":
		return field.ErrorList{field.Forbidden(binary, "cannot be combined with spec.userData")}
	case err != nil:
		return field.ErrorList{field.Invalid(binary, field.OmitValueType{}, "must be standard base64 with padding: "+err.Error())}
	case len(decoded) > metalv1.MaxUserData:
		return field.ErrorList{field.TooLong(binary, "", metalv1.MaxUserData)}
	}
	return nil
}

func validateMetadata(metadata map[string]string) (errs field.ErrorList) {
	const maxKey = 255
	path, size := specPath.Child("metadata"), 0
	for _, key := range slices.Sorted(maps.Keys(metadata)) {
		size += len(key) + len(metadata[key])
		if key == "" || len(key) > maxKey || strings.ContainsFunc(key, func(r rune) bool { return r <= ' ' || r == 0x7f }) {
			errs = append(errs, field.Invalid(path, resource.Truncate(key), "a key must have 1 to 255 bytes and no spaces or control characters"))
		}
	}
	if size > metalv1.MaxMetadata {
		return field.ErrorList{field.TooLong(path, "", metalv1.MaxMetadata)}
	}
	return errs
}

func validatePlacement(p atlasv1.Placement) field.ErrorList {
	const maxSelector = 1 << 10
	path := specPath.Child("placement")
	errs := invalid(path.Child("group"), p.Group, content.IsLabelValue(p.Group))
	if len(p.HostSelector) > maxSelector {
		errs = append(errs, field.TooLong(path.Child("hostSelector"), "", maxSelector))
	} else if _, err := labels.Parse(p.HostSelector); err != nil {
		errs = append(errs, field.Invalid(path.Child("hostSelector"), resource.Truncate(p.HostSelector), err.Error()))
	}
	if p.AntiAffinity == "" {
		return errs
	}
	if p.Group == "" {
		errs = append(errs, field.Required(path.Child("group"), "antiAffinity applies to a group"))
	}
	return append(errs, oneOf(path.Child("antiAffinity"), p.AntiAffinity, atlasv1.AntiAffinityPreferred, atlasv1.AntiAffinityRequired)...)
}
