package images

import (
	"context"
	"fmt"
	"net/url"
	"regexp"
	"strings"
	"unicode"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

type imageChange = resource.Change[atlasv1.ImageSpec, atlasv1.ImageStatus]

var (
	verbs         = []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete}
	stateColumn   = meta.Column{Name: "STATE", JSONPath: `{.status.conditions[?(@.type=="Ready")].reason}`}
	messageColumn = meta.Column{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`}
	bytesColumn   = meta.Column{Name: "SIZE", JSONPath: "{.status.content.files.*.sizeBytes}", Format: meta.FormatBytes}
	formatColumn  = meta.Column{Name: "FORMAT", JSONPath: "{.status.content.format}"}
	diskColumn    = meta.Column{Name: "DISK", JSONPath: "{.status.content.diskMiB}", Format: meta.FormatMebibytes}
)

// ImageDefinition defines the Image kind.
func ImageDefinition() *resource.Definition[atlasv1.ImageSpec, atlasv1.ImageStatus] {
	return &resource.Definition[atlasv1.ImageSpec, atlasv1.ImageStatus]{
		Info: &resource.Info{
			Kind: "Image", Singular: "image", Plural: "images", ShortNames: []string{"img"},
			Description: "An image is a disk, and optionally a kernel, that VMs boot from.",
			Storage:     atlas.Images.Kind,
			Manifests: meta.ManifestRules{
				Exported: true, Order: -3, SensitiveFields: []string{"rootfs.url", "kernel.url", "initrd.url"},
			},
			Verbs: verbs, RevealRole: rest.Edit, NoFinalizers: true, ValidateName: validateImageName,
			Health: summary.Rules{
				reasonRetrying: meta.HealthWarning,
			},
			Columns: []meta.Column{stateColumn, formatColumn, {Name: "ARCH", JSONPath: "{.status.content.architecture}"}, diskColumn, bytesColumn, messageColumn},
		},
		Summarize: func(i *atlasv1.Image, s *meta.Summary) { atlas.SummarizeProgress(i.Status.Progress, s) },
		Default: func(_ context.Context, c *imageChange) error {
			spec := &c.New.Spec
			if err := setArchitecture(c); err != nil {
				return err
			}
			mapSources(spec, func(s *atlasv1.ImageSource) { s.SHA256 = strings.ToLower(s.SHA256) })
			if c.Old != nil {
				return nil
			}
			c.New.Status.Content.Boot = spec.Boot
			describeImage(c.New, nil)
			return nil
		},
		Validate: func(c *imageChange) (field.ErrorList, error) {
			if c.Old != nil {
				return task.Unchanged(c.Old.Spec, c.New.Spec), nil
			}
			return validateImage(c.Tx, &c.New.Spec)
		},
		BeforeDelete: func(_ context.Context, c *imageChange) error { return checkUnused(c.Tx, c.Name) },
		Export:       exportImage,
		Redact: func(spec *atlasv1.ImageSpec) {
			mapSources(spec, func(s *atlasv1.ImageSource) { s.URL = redactURL(s.URL) })
		},
	}
}

// setArchitecture fills in an omitted architecture.
func setArchitecture(c *imageChange) (err error) {
	switch spec := &c.New.Spec; {
	case spec.Architecture != "" || spec.Snapshot != "":
	case spec.Catalog == "":
		spec.Architecture = defaultArchitecture
	case c.Old != nil:
		spec.Architecture = c.Old.Spec.Architecture
	default:
		spec.Architecture, err = regionArchitecture(c.Tx)
	}
	return err
}

// validateImageName allows dots, as in ubuntu-24.04.
func validateImageName(name string, path *field.Path) (errs field.ErrorList) {
	for _, message := range validation.IsDNS1123Subdomain(name) {
		errs = append(errs, field.Invalid(path, resource.Truncate(name), message))
	}
	return errs
}

func exportImage(_ store.Reader, image *atlas.Image, e *resource.Export) error {
	if image.Spec.Snapshot != "" {
		e.Lacks("the snapshot in spec.snapshot")
	}
	for _, name := range fileNames {
		if source := sourceOf(&image.Spec, name); source != nil && source.URL == "" {
			e.Notes = append(e.Notes, "the uploaded "+name+" is left out; upload it to another server with 'freehold create image'")
		}
	}
	return nil
}

// mapSources replaces each source of spec with a copy to which it applies f.
func mapSources(spec *atlasv1.ImageSpec, f func(*atlasv1.ImageSource)) {
	for _, source := range []**atlasv1.ImageSource{&spec.RootFS, &spec.Kernel, &spec.Initrd} {
		if *source != nil {
			changed := **source
			f(&changed)
			*source = &changed
		}
	}
}

// fileNames lists the files of an image, smallest first.
var fileNames = []string{atlasv1.FileKernel, atlasv1.FileInitrd, atlasv1.FileRootFS}

// sourceOf returns the source of the named file, or nil.
func sourceOf(spec *atlasv1.ImageSpec, file string) *atlasv1.ImageSource {
	return map[string]*atlasv1.ImageSource{atlasv1.FileRootFS: spec.RootFS, atlasv1.FileKernel: spec.Kernel, atlasv1.FileInitrd: spec.Initrd}[file]
}

// redactURL removes the parts of a URL that may hold credentials.
func redactURL(raw string) string {
	u, err := url.Parse(raw)
	if err != nil {
		return ""
	}
	if u.User != nil {
		u.User = url.User("REDACTED")
	}
	if u.RawQuery != "" {
		u.RawQuery = "REDACTED"
	}
	u.Fragment = ""
	return u.String()
}

var digestPattern = regexp.MustCompile(`^[0-9a-f]{64}$`)

func validateImage(r store.Reader, spec *atlasv1.ImageSpec) (errs field.ErrorList, err error) {
	path := field.NewPath("spec")
	if spec.Snapshot != "" {
		if *spec != (atlasv1.ImageSpec{Snapshot: spec.Snapshot}) {
			errs = append(errs, field.Forbidden(path.Child("snapshot"), "excludes all other fields"))
		}
		snapshot, err := atlas.Lookup(r, atlas.Snapshots, spec.Snapshot)
		if snapshot == nil || snapshot.Deleting() {
			errs = append(errs, field.NotFound(path.Child("snapshot"), resource.Truncate(spec.Snapshot)))
		}
		return errs, err
	}
	if spec.Catalog != "" {
		return validateCatalogImage(spec, path.Child("catalog")), nil
	}
	if spec.RootFS == nil {
		errs = append(errs, field.Required(path.Child("rootfs"), "set it, spec.catalog or spec.snapshot; use {} for a file that you will upload"))
	}
	for _, name := range fileNames {
		errs = append(errs, validateSource(sourceOf(spec, name), path.Child(name))...)
	}
	if spec.Kernel == nil && spec.Initrd != nil {
		errs = append(errs, field.Forbidden(path.Child("initrd"), "requires a kernel"))
	}
	if spec.Kernel != nil && spec.Firmware != "" {
		errs = append(errs, field.Forbidden(path.Child("firmware"), "applies only to an image without a kernel"))
	}
	switch cmdline := path.Child("cmdline"); {
	case spec.Cmdline != "" && spec.Kernel == nil:
		errs = append(errs, field.Forbidden(cmdline, "requires a kernel"))
	case len(spec.Cmdline) > metalv1.MaxCmdline:
		errs = append(errs, field.TooLong(cmdline, "", metalv1.MaxCmdline))
	case strings.ContainsFunc(spec.Cmdline, unicode.IsControl):
		errs = append(errs, field.Invalid(cmdline, field.OmitValueType{}, "must not contain control characters"))
	}
	return errs, nil
}

func validateCatalogImage(spec *atlasv1.ImageSpec, path *field.Path) (errs field.ErrorList) {
	if !InCatalog(spec.Catalog) {
		errs = append(errs, field.Invalid(path, resource.Truncate(spec.Catalog), describeCatalog()))
	}
	if spec.RootFS != nil || spec.Kernel != nil || spec.Initrd != nil || spec.Cmdline != "" {
		errs = append(errs, field.Forbidden(path, "excludes all other fields but architecture and firmware"))
	}
	return errs
}

func validateSource(s *atlasv1.ImageSource, path *field.Path) (errs field.ErrorList) {
	if s == nil {
		return nil
	}
	if s.SHA256 != "" && !digestPattern.MatchString(s.SHA256) {
		errs = append(errs, field.Invalid(path.Child("sha256"), resource.Truncate(s.SHA256), "must be 64 hexadecimal digits"))
	}
	switch u, err := url.Parse(s.URL); {
	case s.URL == "":
	case len(s.URL) > metalv1.MaxImageURL:
		errs = append(errs, field.TooLong(path.Child("url"), "", metalv1.MaxImageURL))
	case err != nil || u.Hostname() == "" || (u.Scheme != "http" && u.Scheme != "https"):
		errs = append(errs, field.Invalid(path.Child("url"), field.OmitValueType{}, "must be an absolute http or https URL"))
	default:
		if err := download.CheckHost(u.Hostname()); err != nil {
			errs = append(errs, field.Forbidden(path.Child("url"), err.Error()))
		}
	}
	return errs
}

// checkUnused returns a conflict if a VM has yet to get its disk from the named image. From then on, its host
// keeps what it needs, and passes that on in a migration. An ISO is used until it is ejected.
func checkUnused(r store.Reader, name string) error {
	all, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("image", name))
	if err != nil {
		return fmt.Errorf("find the VMs of image %s: %w", name, err)
	}
	var users []meta.ObjectReference
	for _, vm := range all {
		if needsImage(vm) {
			users = append(users, atlas.Users("VirtualMachine", vm.Name)...)
		}
	}
	if len(users) == 0 {
		return checkEjected(r, name)
	}
	return rest.InUse(users, "image %q is used by %s, which must first get its disk or be deleted", name, atlas.DescribeUsers(users))
}

func needsImage(vm *atlas.VM) bool {
	s := &vm.Status
	hasDisk := !s.StartedAt.IsZero() || atlas.IsTrue(s.Readiness, meta.ConditionReady)
	return !hasDisk && !atlas.AwaitsRestore(&vm.Metadata)
}
