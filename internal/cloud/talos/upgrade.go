package talos

import (
	"fmt"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/compatibility"
	"k8s.io/apimachinery/pkg/util/version"
)

// Images are the versioned images in a machine configuration.
type Images struct {
	Installer, Kubelet string
	// These are empty for workers.
	APIServer, ControllerManager, Scheduler string
}

// LimitPatch returns a patch that lowers the tags of the Kubernetes images to at most the given release.
// A lowered image keeps its repository and the suffix of its tag, as in v1.35.0-fat, but not its digest.
func (i Images) LimitPatch(release string) string {
	limit := func(image string) object { return object{"image": limitImage(image, release)} }
	patch := object{"machine": object{"kubelet": limit(i.Kubelet)}}
	if i.APIServer != "" {
		patch["cluster"] = object{"apiServer": limit(i.APIServer), "controllerManager": limit(i.ControllerManager), "scheduler": limit(i.Scheduler)}
	}
	return patchOf(patch)
}

func limitImage(image, release string) string {
	tag := VersionOf(image)
	if !Older(release, Release(tag)) {
		return image
	}
	tagged, _, _ := strings.Cut(image, "@")
	lowered, _ := AtVersion(tagged, release+strings.TrimPrefix(tag, Release(tag)))
	return lowered
}

// Release returns a version without the suffix that selects a variant of the kubelet's image.
func Release(version string) string {
	return strings.TrimSuffix(strings.TrimSuffix(version, "-fat"), "-slim")
}

// ImagesOf returns the images in a YAML machine configuration.
func ImagesOf(text []byte) (Images, error) {
	cfg, err := load(text)
	if err != nil {
		return Images{}, err
	}
	m := cfg.Machine()
	out := Images{Installer: m.Install().Image(), Kubelet: m.Kubelet().Image()}
	if m.Type().IsControlPlane() {
		out.APIServer = cfg.Cluster().APIServer().Image()
		out.ControllerManager = cfg.Cluster().ControllerManager().Image()
		out.Scheduler = cfg.Cluster().Scheduler().Image()
	}
	return out, nil
}

// WithClientsAt returns a control-plane configuration in which the kubelet, controller manager and
// scheduler have at most the given version. None of them may be newer than any API server.
func WithClientsAt(text []byte, version string) ([]byte, error) {
	images, err := ImagesOf(text)
	if err != nil {
		return nil, err
	}
	limit := func(image string) object { return object{"image": limitImage(image, Release(version))} }
	return Patch(text, []string{patchOf(object{
		"machine": object{"kubelet": limit(images.Kubelet)},
		"cluster": object{"controllerManager": limit(images.ControllerManager), "scheduler": limit(images.Scheduler)},
	})})
}

// AtVersion retags image with version, given without "v". ok is false if image has a digest or its
// tag is not a version.
func AtVersion(image, version string) (at string, ok bool) {
	name, tag, found := cutTag(image)
	if !found || strings.Contains(image, "@") || !semanticVersion.MatchString(strings.TrimPrefix(tag, "v")) {
		return image, false
	}
	return name + ":v" + version, true
}

// VersionOf returns the tag of an image reference without its "v" prefix, or "" if it has none.
func VersionOf(image string) string {
	image, _, _ = strings.Cut(image, "@")
	_, tag, _ := cutTag(image)
	return strings.TrimPrefix(tag, "v")
}

func cutTag(image string) (name, tag string, ok bool) {
	name, tag, ok = strings.CutLast(image, ":")
	if !ok || strings.Contains(tag, "/") {
		return image, "", false
	}
	return name, tag, true
}

// SameVersion reports whether two versions are equal, ignoring build metadata.
func SameVersion(a, b string) bool {
	a, _, _ = strings.Cut(a, "+")
	b, _, _ = strings.Cut(b, "+")
	return a == b
}

// DifferentReleases reports whether two versions differ in their numbers. It ignores suffixes, as in
// the image tag v1.35.0-fat, and is false if either is not a version.
func DifferentReleases(a, b string) bool {
	x, errX := version.ParseGeneric(a)
	y, errY := version.ParseGeneric(b)
	return errX == nil && errY == nil && !x.EqualTo(y)
}

// Older reports whether a is an earlier version than b. It is false if either is not a version.
func Older(a, b string) bool {
	x, errX := version.ParseSemantic(a)
	y, errY := version.ParseSemantic(b)
	return errX == nil && errY == nil && x.LessThan(y)
}

// OlderMinor reports whether a has an earlier minor version than b.
func OlderMinor(a, b string) bool {
	x, errX := version.ParseSemantic(a)
	y, errY := version.ParseSemantic(b)
	if errX != nil || errY != nil {
		return false
	}
	if x.Major() != y.Major() {
		return x.Major() < y.Major()
	}
	return x.Minor() < y.Minor()
}

// CheckTalosUpgrade returns an error if the change skips a minor version or Talos does not support
// it. Some downgrades are allowed.
func CheckTalosUpgrade(from, to string) error {
	if SameVersion(from, to) {
		return nil
	}
	if err := checkStep("Talos", from, to); err != nil {
		return err
	}
	host, err := compatibility.ParseTalosVersion(&machine.VersionInfo{Tag: from})
	if err != nil {
		return fmt.Errorf("parse Talos version %q: %w", from, err)
	}
	next, err := compatibility.ParseTalosVersion(&machine.VersionInfo{Tag: to})
	if err != nil {
		return fmt.Errorf("parse Talos version %q: %w", to, err)
	}
	if err := next.UpgradeableFrom(host); err != nil {
		return fmt.Errorf("cannot change Talos from %s to %s: %w", from, to, err)
	}
	return nil
}

// CheckKubernetesUpgrade returns an error if the change skips or lowers the minor version.
func CheckKubernetesUpgrade(from, to string) error {
	if OlderMinor(to, from) {
		return fmt.Errorf("cannot downgrade Kubernetes from %s to %s: an older minor version may be unable to read the stored data", from, to)
	}
	return checkStep("Kubernetes", from, to)
}

func checkStep(product, from, to string) error {
	x, err := version.ParseSemantic(from)
	if err != nil {
		return fmt.Errorf("parse %s version %q: %w", product, from, err)
	}
	y, err := version.ParseSemantic(to)
	if err != nil {
		return fmt.Errorf("parse %s version %q: %w", product, to, err)
	}
	if x.Major() != y.Major() || y.Minor() > x.Minor()+1 {
		return fmt.Errorf("cannot upgrade %s from %s to %s: upgrade minor versions one at a time, next is %d.%d", product, from, to, x.Major(), x.Minor()+1)
	}
	return nil
}
