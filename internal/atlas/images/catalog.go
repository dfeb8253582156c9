package images

import (
	"crypto"
	_ "crypto/sha512" // registers crypto.SHA512
	"fmt"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/store"
)

// location is where a publisher keeps a disk.
type location struct {
	// directory is a URL that ends in a slash.
	directory, file string
	// checksums names the list of digests in directory, or is empty if there is none.
	checksums string
	hash      crypto.Hash
	// onDemand means that the first request may have to wait until the disk has been built.
	onDemand bool
}

// entry is an image of the catalog.
type entry struct {
	name, description string
	locate            func(m publishers.Mirror, architecture string) location
}

func catalog() []entry {
	return []entry{
		debian("13", "trixie"), debian("12", "bookworm"),
		ubuntu("26.04", "resolute"), ubuntu("24.04", "noble"), ubuntu("22.04", "jammy"),
		talos(publishers.TalosBuild{Version: cloudv1.DefaultTalosVersion, Schematic: publishers.PlainSchematic}),
	}
}

func debian(version, codename string) entry {
	return entry{"debian-" + version, fmt.Sprintf("Debian %s (%s)", version, codename), func(m publishers.Mirror, architecture string) location {
		file := fmt.Sprintf("debian-%s-genericcloud-%s.qcow2", version, architecture)
		return location{directory: m.Debian(codename), file: file, checksums: "SHA512SUMS", hash: crypto.SHA512}
	}}
}

func ubuntu(version, codename string) entry {
	return entry{"ubuntu-" + version, fmt.Sprintf("Ubuntu %s LTS (%s)", version, codename), func(m publishers.Mirror, architecture string) location {
		file := fmt.Sprintf("ubuntu-%s-server-cloudimg-%s.img", version, architecture)
		return location{directory: m.Ubuntu(codename), file: file, checksums: "SHA256SUMS", hash: crypto.SHA256}
	}}
}

// talos has no checksums, because the public Image Factory serves none.
func talos(b publishers.TalosBuild) entry {
	return entry{b.ImageName(), "Talos Linux " + b.Version + ", for tenants", func(m publishers.Mirror, architecture string) location {
		return location{directory: m.Talos(b), file: "nocloud-" + architecture + ".raw.xz", onDemand: true}
	}}
}

func findEntry(name string) (entry, bool) {
	if build, ok := publishers.ParseTalosImage(name); ok {
		return talos(build), true
	}
	for _, e := range catalog() {
		if e.name == name {
			return e, true
		}
	}
	return entry{}, false
}

// InCatalog reports whether [Ensure] can create an image of the given name.
func InCatalog(name string) bool {
	_, ok := findEntry(name)
	return ok
}

func describeCatalog() string {
	var names []string
	for _, e := range catalog() {
		names = append(names, e.name)
	}
	return "the catalog has " + strings.Join(names, ", ") + " and other Talos versions"
}

// DescribeChoices lists the names that a VM may use as its image.
func DescribeChoices(r store.Reader) (string, error) {
	stored, err := r.List(store.Query{Kind: atlas.Images.Kind.Name})
	if err != nil {
		return "", fmt.Errorf("list images: %w", err)
	}
	var own []string
	for _, img := range stored.Objects {
		if !InCatalog(img.Name) {
			own = append(own, img.Name)
		}
	}
	if len(own) == 0 {
		return describeCatalog(), nil
	}
	return "this server has " + atlas.Abbreviate(own, 10) + "; " + describeCatalog(), nil
}

// Ensure prepares the image that a new VM names. It creates a missing one from the catalog, and repeats
// a failed download from there, so that the VM is not judged by an old failure.
func Ensure(tx store.Tx, name string) error {
	img, err := atlas.Lookup(tx, atlas.Images, name)
	switch {
	case err != nil:
		return fmt.Errorf("read image %s: %w", name, err)
	case img != nil && img.Spec.Catalog != "":
		return retryDownload(tx, img)
	case img != nil || !InCatalog(name):
		return nil
	}
	img = &atlas.Image{Name: name, Spec: atlasv1.ImageSpec{Catalog: name}}
	if img.Spec.Architecture, err = regionArchitecture(tx); err != nil {
		return err
	}
	img.Status.Content.Boot = img.Spec.Boot
	describeImage(img, nil)
	return atlas.Images.Create(tx, img)
}

// regionArchitecture returns the default architecture, unless all hosts have the other one.
func regionArchitecture(r store.Reader) (string, error) {
	hosts, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return "", fmt.Errorf("list hosts: %w", err)
	}
	const other = "arm64"
	if len(hosts) == 0 || slices.ContainsFunc(hosts, func(h *atlas.Host) bool { return h.Status.Registration.Architecture != other }) {
		return defaultArchitecture, nil
	}
	return other, nil
}

// retryDownload makes the controller try again if the download of img has failed.
func retryDownload(tx store.Tx, img *atlas.Image) error {
	if atlas.ReadyCondition(img.Status.Readiness).Reason != reasonFailed {
		return nil
	}
	setState(&img.Status.Readiness, reasonPending, "waiting to download again")
	return atlas.Images.Update(tx, img)
}
