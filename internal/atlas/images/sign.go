package images

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/url"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// filesPath is the prefix of the signed route.
const filesPath = "/api/v1/host-files/"

const defaultArchitecture = "amd64"

// ImageSpec returns the spec with which host downloads content. The result is always the same, and
// its URLs work for as long as the host is a member of the region with its current key.
func (s *Service) ImageSpec(content atlasv1.Content, host *atlas.Host) metalv1.ImageSpec {
	// The ref is a hash of the files alone, because a host caches files by ref and takes the boot
	// settings from each VM. Each call of source adds a file to the hash.
	ref := sha256.New()
	source := func(name string) *metalv1.ImageSource {
		f, ok := content.Files[name]
		if !ok {
			return nil
		}
		ref.Write([]byte(name + f.SHA256))
		return &metalv1.ImageSource{URL: s.signedURL(host, fmt.Sprintf("%s%s/%d", filesPath, f.SHA256, f.SizeBytes)), SHA256: f.SHA256}
	}
	spec := metalv1.ImageSpec{
		Architecture: cmp.Or(content.Architecture, defaultArchitecture), Boot: metalv1.BootDisk,
		RootFS: source(atlasv1.FileRootFS), Kernel: source(atlasv1.FileKernel), Initrd: source(atlasv1.FileInitrd),
		Cmdline: content.Cmdline, Firmware: metalv1.Firmware(content.Firmware),
	}
	if spec.Kernel != nil {
		spec.Boot = metalv1.BootKernel
	}
	spec.Ref = "atlas/" + hex.EncodeToString(ref.Sum(nil))
	return spec
}

// signedURL returns the URL at which host may use path. The credentials are in the query, which is
// never logged and which hosts ignore when they compare specs.
func (s *Service) signedURL(host *atlas.Host, path string) string {
	query := url.Values{"host": {host.Name}, "signature": {s.signature(host, path)}}
	return strings.TrimRight(host.Status.Registration.ServerURL, "/") + path + "?" + query.Encode()
}

func (s *Service) signature(host *atlas.Host, path string) string {
	mac := hmac.New(sha256.New, s.cfg.SigningKey)
	mac.Write([]byte(host.Name + "\n" + host.Status.Certificate.Fingerprint + "\n" + path))
	return hex.EncodeToString(mac.Sum(nil))
}
