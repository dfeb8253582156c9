// Package publishers knows where Debian, Ubuntu and Talos publish their images, and how a mirror
// replaces those sites.
package publishers

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strings"
)

// Mirror is the base URL of a copy of the publishers' sites. If it is empty, the sites themselves are used.
type Mirror string

// Validate returns an error unless m is empty or a plain HTTP or HTTPS URL. It may not hold credentials,
// because all users see it in messages and links.
func (m Mirror) Validate() error {
	if m == "" {
		return nil
	}
	u, err := url.Parse(string(m))
	if err != nil || u.Hostname() == "" || (u.Scheme != "http" && u.Scheme != "https") {
		return errors.New("must be an absolute http or https URL")
	}
	if u.User != nil || strings.ContainsAny(string(m), "?#") {
		return errors.New("must have no credentials, query or fragment")
	}
	return nil
}

// Remedy says what to do about a failed request.
func (m Mirror) Remedy() string {
	if m == "" {
		return "check that the server can reach the site, or give it an --image-mirror"
	}
	return "check the server's --image-mirror"
}

func (m Mirror) root(directory, site string) string {
	if m == "" {
		return site
	}
	return strings.TrimRight(string(m), "/") + "/" + directory
}

func (m Mirror) factory() string { return m.root("talos", "https://factory.talos.dev") }

// Debian returns the directory of the latest cloud images of a release.
func (m Mirror) Debian(codename string) string {
	return m.root("debian", "https://cloud.debian.org/images/cloud") + "/" + codename + "/latest/"
}

// Ubuntu returns the directory of the latest released cloud images of a release.
func (m Mirror) Ubuntu(codename string) string {
	return m.root("ubuntu", "https://cloud-images.ubuntu.com") + "/releases/" + codename + "/release/"
}

// Talos returns the directory of the images of a build.
func (m Mirror) Talos(b TalosBuild) string {
	return fmt.Sprintf("%s/image/%s/v%s/", m.factory(), b.Schematic, b.Version)
}

// TalosPXE returns the directory of the iPXE scripts of a build.
func (m Mirror) TalosPXE(b TalosBuild) string {
	return fmt.Sprintf("%s/pxe/%s/v%s/", m.root("talos", "https://pxe.factory.talos.dev"), b.Schematic, b.Version)
}

// PlainSchematic is the ID of the Image Factory schematic that customizes nothing.
const PlainSchematic = "376567988ad370138ad8b2698212367b8edcb69b5fd68c80be1f2ec7d603b4ba"

// TalosBuild is a Talos version, without a leading v, and the ID of a schematic.
type TalosBuild struct{ Version, Schematic string }

// ImageName returns the name of b in the image catalog.
func (b TalosBuild) ImageName() string {
	if b.Schematic == PlainSchematic {
		return "talos-" + b.Version
	}
	return "talos-" + b.Version + "-" + b.Schematic
}

var talosImageName = regexp.MustCompile(`^talos-(1\.\d{1,3}\.\d{1,3}(?:-(?:alpha|beta|rc)\.\d{1,3})?)(?:-([0-9a-f]{64}))?$`)

// ParseTalosImage is the inverse of [TalosBuild.ImageName].
func ParseTalosImage(name string) (TalosBuild, bool) {
	match := talosImageName.FindStringSubmatch(name)
	if match == nil {
		return TalosBuild{}, false
	}
	return TalosBuild{Version: match[1], Schematic: cmp.Or(match[2], PlainSchematic)}, true
}
