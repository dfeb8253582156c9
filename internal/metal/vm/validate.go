package vm

import (
	"encoding/base64"
	"fmt"
	"regexp"
	"strings"

	"golang.org/x/crypto/ssh"
	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
)

// InvalidError reports the fields of a request that failed validation.
type InvalidError struct{ Errors field.ErrorList }

func (e *InvalidError) Error() string { return "invalid request: " + e.Errors.ToAggregate().Error() }

// invalid returns an *InvalidError, or nil if the list is empty.
func invalid(errs field.ErrorList) error {
	if len(errs) == 0 {
		return nil
	}
	return &InvalidError{errs}
}

var (
	idPattern    = regexp.MustCompile(`^[a-z0-9-]{1,64}$`)
	labelPattern = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?$`)
)

// ValidateID validates a VM ID.
func ValidateID(id string, at *field.Path) field.ErrorList {
	if idPattern.MatchString(id) {
		return nil
	}
	return field.ErrorList{field.Invalid(at, id, "must be 1 to 64 characters of a-z, 0-9 and '-'")}
}

// validateSpec validates a spec in canonical form.
func validateSpec(s metalv1.VMSpec) field.ErrorList {
	errs := validateCompute(s.Compute)
	errs = append(errs, validateDisk(s.DiskMiB, &s.DiskLimits)...)
	errs = append(errs, image.Validate(s.Image, field.NewPath("image"))...)
	errs = append(errs, ValidateStoragePool(s.StoragePool, field.NewPath("storage_pool"))...)
	errs = append(errs, validateVolumes(s.Volumes)...)
	errs = append(errs, validateDevices(s.Devices, s.Image)...)
	errs = append(errs, validateCDs(s.CDs, s.Devices.CDDrives)...)
	errs = append(errs, validateIdentity(s.Identity)...)
	errs = append(errs, validateHostname(s.Hostname)...)
	errs = append(errs, validateSSHKeys(s.SSHKeys)...)
	errs = append(errs, validateUserData(s)...)
	errs = append(errs, validateMetadata(s.Metadata)...)
	errs = append(errs, network.Validate(s.Network, field.NewPath("network"))...)
	return append(errs, validatePower(s.Power, field.NewPath("power"))...)
}

func validateCompute(c metalv1.Compute) field.ErrorList {
	errs := ValidateRange(field.NewPath("cpu_millicores"), int64(c.CPUMillicores), metalv1.MinCPUMillicores, metalv1.MaxCPUMillicores)
	return append(errs, ValidateRange(field.NewPath("memory_mib"), int64(c.MemoryMiB), metalv1.MinMemoryMiB, metalv1.MaxMemoryMiB)...)
}

func validateDisk(mib int64, limits *metalv1.DiskLimits) field.ErrorList {
	errs := ValidateRange(field.NewPath("disk_mib"), mib, metalv1.MinDiskMiB, metalv1.MaxDiskMiB)
	if limits != nil {
		at := field.NewPath("disk_limits")
		errs = append(errs, ValidateRange(at.Child("throughput_mibps"), limits.ThroughputMiBps, 0, metalv1.MaxDiskMiBps)...)
		errs = append(errs, ValidateRange(at.Child("iops"), limits.IOPS, 0, metalv1.MaxDiskIOPS)...)
	}
	return errs
}

// ValidateRange checks that v is between lo and hi, inclusive.
func ValidateRange(at *field.Path, v, lo, hi int64) field.ErrorList {
	if v >= lo && v <= hi {
		return nil
	}
	return field.ErrorList{field.Invalid(at, v, fmt.Sprintf("must be between %d and %d", lo, hi))}
}

func validatePower(p metalv1.PowerState, at *field.Path) field.ErrorList {
	switch p {
	case metalv1.PowerRunning, metalv1.PowerStopped, metalv1.PowerPaused:
		return nil
	}
	return field.ErrorList{field.NotSupported(at, p, []metalv1.PowerState{metalv1.PowerRunning, metalv1.PowerStopped, metalv1.PowerPaused})}
}

// validateHostname accepts an RFC 1123 hostname, with or without a domain.
func validateHostname(name string) field.ErrorList {
	at := field.NewPath("hostname")
	const maxLength = 253
	if len(name) > maxLength {
		return field.ErrorList{field.TooLong(at, name, maxLength)}
	}
	for label := range strings.SplitSeq(name, ".") {
		if !labelPattern.MatchString(label) {
			return field.ErrorList{field.Invalid(at, name, "must be dot-separated labels of 1 to 63 letters, digits or hyphens that do not start or end with a hyphen")}
		}
	}
	return nil
}

// lineBreaks are the characters at which cloud-init splits an authorized_keys file when it rewrites
// it. A second key after one of them would get a line of its own, and never be revoked.
const lineBreaks = "\n\v\f\r\x1c\x1d\x1e\u0085\u2028\u2029"

func validateSSHKeys(keys []string) field.ErrorList {
	at := field.NewPath("ssh_keys")
	if len(keys) > metalv1.MaxSSHKeys {
		return field.ErrorList{field.TooMany(at, len(keys), metalv1.MaxSSHKeys)}
	}
	var errs field.ErrorList
	for i, key := range keys {
		switch _, _, _, _, err := ssh.ParseAuthorizedKey([]byte(key)); {
		case len(key) > metalv1.MaxSSHKey:
			errs = append(errs, field.TooLong(at.Index(i), "", metalv1.MaxSSHKey))
		case strings.ContainsAny(key, "\x00"+lineBreaks) || err != nil:
			errs = append(errs, field.Invalid(at.Index(i), field.OmitValueType{}, "must be one line of an authorized_keys file, such as \"ssh-ed25519 AAAA… name\""))
		}
	}
	return errs
}

func validateUserData(s metalv1.VMSpec) field.ErrorList {
	at := field.NewPath("user_data_base64")
	switch decoded, err := base64.StdEncoding.DecodeString(s.UserDataBase64); {
	case len(s.UserData) > metalv1.MaxUserData:
		return field.ErrorList{field.TooLong(field.NewPath("user_data"), "", metalv1.MaxUserData)}
	case s.UserData != "" && s.UserDataBase64 != "":
		return field.ErrorList{field.Forbidden(at, "cannot be combined with user_data")}
	case err != nil:
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, "must be standard base64 with padding: "+err.Error())}
	case len(decoded) > metalv1.MaxUserData:
		return field.ErrorList{field.TooLong(at, "", metalv1.MaxUserData)}
	}
	return nil
}

func validateManifest(m metalv1.Manifest) (errs field.ErrorList) {
	if m.Sequence < 1 {
		errs = append(errs, field.Invalid(field.NewPath("sequence"), m.Sequence, "must be positive"))
	}
	if len(m.Data) > metalv1.MaxManifest {
		errs = append(errs, field.TooLong(field.NewPath("data"), "", metalv1.MaxManifest))
	}
	return errs
}

func validateMetadata(metadata map[string]string) field.ErrorList {
	at := field.NewPath("metadata")
	isSpaceOrControl := func(r rune) bool { return r <= ' ' || r == 0x7f }
	size := 0
	var errs field.ErrorList
	for key, value := range metadata {
		size += len(key) + len(value)
		if key == "" || len(key) > 255 || strings.ContainsFunc(key, isSpaceOrControl) {
			errs = append(errs, field.Invalid(at.Key(key), field.OmitValueType{}, "key must be 1 to 255 bytes and contain no spaces or control characters"))
		}
	}
	if size > metalv1.MaxMetadata {
		return field.ErrorList{field.TooLong(at, "", metalv1.MaxMetadata)}
	}
	return errs
}
