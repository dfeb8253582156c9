package image

import (
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
)

// Architectures lists the valid image architectures, by their GOARCH names.
var Architectures = []string{"amd64", "arm64"}

var (
	refPattern    = regexp.MustCompile(`^[a-z0-9._@/-]{1,128}$`)
	sha256Pattern = regexp.MustCompile(`^[0-9a-fA-F]{64}$`)
)

// Validate returns all errors in s, with paths relative to at. Errors never include URLs, which may
// contain secrets.
func Validate(s metalv1.ImageSpec, at *field.Path) field.ErrorList {
	var errs field.ErrorList
	if !refPattern.MatchString(s.Ref) {
		errs = append(errs, field.Invalid(at.Child("ref"), s.Ref, "must be 1 to 128 characters of a-z, 0-9, '.', '_', '-', '/' and '@'"))
	}
	if !slices.Contains(Architectures, s.Architecture) {
		errs = append(errs, field.NotSupported(at.Child("architecture"), s.Architecture, Architectures))
	}
	if s.RootFS == nil {
		errs = append(errs, field.Required(at.Child("rootfs"), ""))
	}
	return slices.Concat(errs,
		validateBoot(s, at),
		ValidateSource(s.RootFS, at.Child("rootfs")),
		ValidateSource(s.Kernel, at.Child("kernel")),
		ValidateSource(s.Initrd, at.Child("initrd")))
}

func validateBoot(s metalv1.ImageSpec, at *field.Path) field.ErrorList {
	var errs field.ErrorList
	switch s.Boot {
	case metalv1.BootKernel:
		if s.Kernel == nil {
			errs = append(errs, field.Required(at.Child("kernel"), `must be set when boot is "kernel"`))
		}
		if len(s.Cmdline) > metalv1.MaxCmdline {
			errs = append(errs, field.TooLong(at.Child("cmdline"), s.Cmdline, metalv1.MaxCmdline))
		}
		if strings.ContainsFunc(s.Cmdline, func(r rune) bool { return r < ' ' || r == 0x7f }) {
			errs = append(errs, field.Invalid(at.Child("cmdline"), field.OmitValueType{}, "must not contain control characters"))
		}
		if s.Firmware != "" {
			errs = append(errs, field.Forbidden(at.Child("firmware"), `must be empty when boot is "kernel"`))
		}
	case metalv1.BootDisk:
		all := []metalv1.Firmware{metalv1.FirmwareBIOS, metalv1.FirmwareUEFI}
		if s.Firmware != "" && !slices.Contains(all, s.Firmware) {
			errs = append(errs, field.NotSupported(at.Child("firmware"), s.Firmware, all))
		}
		for _, f := range []struct {
			name string
			set  bool
		}{{"kernel", s.Kernel != nil}, {"initrd", s.Initrd != nil}, {"cmdline", s.Cmdline != ""}} {
			if f.set {
				errs = append(errs, field.Forbidden(at.Child(f.name), `must be empty when boot is "disk"`))
			}
		}
	default:
		errs = append(errs, field.NotSupported(at.Child("boot"), s.Boot, []metalv1.Boot{metalv1.BootKernel, metalv1.BootDisk}))
	}
	return errs
}

// Sources returns the sources that are set in s, keyed by "rootfs", "kernel" and "initrd".
func Sources(s metalv1.ImageSpec) map[string]metalv1.ImageSource {
	sources := map[string]metalv1.ImageSource{}
	for name, src := range map[string]*metalv1.ImageSource{"rootfs": s.RootFS, "kernel": s.Kernel, "initrd": s.Initrd} {
		if src != nil {
			sources[name] = *src
		}
	}
	return sources
}

// ValidateSource validates the location of a file, which may be nil.
func ValidateSource(s *metalv1.ImageSource, at *field.Path) field.ErrorList {
	if s == nil {
		return nil
	}
	var errs field.ErrorList
	if problem := checkURL(s.URL); problem != "" {
		errs = append(errs, field.Invalid(at.Child("url"), field.OmitValueType{}, problem))
	}
	if !sha256Pattern.MatchString(s.SHA256) {
		errs = append(errs, field.Invalid(at.Child("sha256"), s.SHA256, "must be 64 hexadecimal digits"))
	}
	return errs
}

func checkURL(raw string) string {
	if len(raw) > metalv1.MaxImageURL {
		return fmt.Sprintf("must not be longer than %d bytes", metalv1.MaxImageURL)
	}
	u, err := url.Parse(raw)
	isHTTP := err == nil && (u.Scheme == "http" || u.Scheme == "https")
	if !isHTTP || u.Host == "" {
		return "must be an absolute http or https URL"
	}
	return ""
}

// Canonical returns a deep copy of s with lowercase digests.
func Canonical(s metalv1.ImageSpec) metalv1.ImageSpec {
	return mapSources(s, func(src metalv1.ImageSource) metalv1.ImageSource {
		src.SHA256 = strings.ToLower(src.SHA256)
		return src
	})
}

// WithoutQueries returns a deep copy of s without URL queries and fragments, which change when a
// signed URL is renewed.
func WithoutQueries(s metalv1.ImageSpec) metalv1.ImageSpec {
	return mapSources(s, func(src metalv1.ImageSource) metalv1.ImageSource {
		src.URL, _, _ = strings.Cut(src.URL, "#")
		src.URL, _, _ = strings.Cut(src.URL, "?")
		return src
	})
}

// RefreshURLs returns a deep copy of s in which each file has the URL of the same file in renewed, if that
// URL is valid.
func RefreshURLs(s, renewed metalv1.ImageSpec) metalv1.ImageSpec {
	return mapSources(s, func(src metalv1.ImageSource) metalv1.ImageSource {
		for _, other := range []*metalv1.ImageSource{renewed.RootFS, renewed.Kernel, renewed.Initrd} {
			if other != nil && strings.EqualFold(other.SHA256, src.SHA256) && checkURL(other.URL) == "" {
				src.URL = other.URL
			}
		}
		return src
	})
}

func mapSources(s metalv1.ImageSpec, change func(metalv1.ImageSource) metalv1.ImageSource) metalv1.ImageSpec {
	for _, src := range []**metalv1.ImageSource{&s.RootFS, &s.Kernel, &s.Initrd} {
		if *src != nil {
			changed := change(**src)
			*src = &changed
		}
	}
	return s
}
