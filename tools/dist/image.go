package main

import (
	"encoding/pem"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/types"
	"golang.org/x/crypto/x509roots/fallback/bundle"
)

// imageUser is the UID and GID of the server. The Helm chart uses the same.
const imageUser = 65532

// nodePlugin is the binary of the CSI node plugin.
const nodePlugin = "freehold-csi"

// writeServerImage writes the server's image. byArch maps each architecture to the files to install in /usr.
func (r *release) writeServerImage(byArch map[string][]file) error {
	base, err := baseFiles(r.stage)
	if err != nil {
		return err
	}
	layers := map[string][]file{}
	for arch, files := range byArch {
		layers[arch] = slices.Concat(base, under("usr", files))
	}
	return r.writeImage("freehold", layers, v1.Config{
		Entrypoint: []string{"/usr/bin/freehold"}, Cmd: []string{"server"}, User: fmt.Sprintf("%d:%[1]d", imageUser),
		Env: []string{"PATH=/usr/bin", "HOME=/tmp"}, WorkingDir: "/tmp",
		ExposedPorts: map[string]struct{}{"8080/tcp": {}}, Volumes: map[string]struct{}{"/var/lib/freehold": {}},
		Labels: map[string]string{"org.opencontainers.image.title": "Freehold", "org.opencontainers.image.version": r.version},
	})
}

// writeNodePluginImage writes an image like the one that metald serves, if p has the node plugin.
func (r *release) writeNodePluginImage(p product, arch string) error {
	i := slices.IndexFunc(p.files, func(f file) bool { return path.Base(f.path) == nodePlugin })
	if i < 0 {
		return nil
	}
	files := slices.DeleteFunc(slices.Clone(p.files), func(f file) bool { return !strings.HasPrefix(f.path, "share/licenses/") })
	files = append(files, file{path: nodePlugin, source: p.files[i].source, mode: 0o755})
	return r.writeImage(nodePlugin, map[string][]file{arch: files}, v1.Config{
		Entrypoint: []string{"/" + nodePlugin}, Env: []string{"PATH=/usr/bin:/usr/sbin"},
	})
}

// writeImage writes an OCI archive with one multi-platform image. byArch has the files of each architecture.
func (r *release) writeImage(name string, byArch map[string][]file, config v1.Config) error {
	dir, err := os.MkdirTemp(r.stage, "image-")
	if err != nil {
		return fmt.Errorf("create the image directory: %w", err)
	}
	defer os.RemoveAll(dir)
	var index v1.ImageIndex = empty.Index
	for _, arch := range slices.Sorted(maps.Keys(byArch)) {
		image, err := r.image(filepath.Join(dir, arch+".tar.gz"), arch, byArch[arch], config)
		if err != nil {
			return fmt.Errorf("build the %s image: %w", arch, err)
		}
		index = mutate.AppendManifests(index, mutate.IndexAddendum{
			Add: image, Descriptor: v1.Descriptor{Platform: &v1.Platform{OS: "linux", Architecture: arch}},
		})
	}
	root := filepath.Join(dir, "layout")
	tagged := mutate.AppendManifests(empty.Index, mutate.IndexAddendum{
		Add: index, Descriptor: v1.Descriptor{Annotations: map[string]string{"org.opencontainers.image.ref.name": r.version}},
	})
	if _, err := layout.Write(root, tagged); err != nil {
		return fmt.Errorf("write the OCI layout: %w", err)
	}
	var files []file
	err = fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			files = append(files, file{path: name, source: filepath.Join(root, name), mode: 0o644})
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("list the OCI layout: %w", err)
	}
	return r.create(name+"_"+r.version+"_oci.tar", func(w io.Writer) error { return r.writeTar(w, withParents(files)) })
}

// image returns an image with one layer, which it stores in the file layerPath.
func (r *release) image(layerPath, arch string, files []file, config v1.Config) (v1.Image, error) {
	if err := writeFile(layerPath, func(w io.Writer) error { return r.writeTarGzip(w, withParents(files)) }); err != nil {
		return nil, err
	}
	layer, err := tarball.LayerFromFile(layerPath, tarball.WithMediaType(types.OCILayer))
	if err != nil {
		return nil, fmt.Errorf("load the layer: %w", err)
	}
	image := mutate.ConfigMediaType(mutate.MediaType(empty.Image, types.OCIManifestSchema1), types.OCIConfigJSON)
	image, err = mutate.ConfigFile(image, &v1.ConfigFile{
		OS: "linux", Architecture: arch, Created: v1.Time{Time: r.date}, RootFS: v1.RootFS{Type: "layers"},
		Config: config,
	})
	if err != nil {
		return nil, fmt.Errorf("set the configuration: %w", err)
	}
	return mutate.AppendLayers(image, layer)
}

// baseFiles returns what a base image would provide, and stores the contents in dir.
func baseFiles(dir string) ([]file, error) {
	// Use Go's copy of the roots, because the build machine's bundle may include private CAs.
	roots := []byte("# Mozilla's root certificates, under the Mozilla Public License 2.0 (https://mozilla.org/MPL/2.0/).\n")
	for root := range bundle.Roots() {
		if root.Constraint == nil { // PEM cannot express a root's constraints.
			roots = append(roots, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	files := []file{{path: "tmp", mode: 0o1777}, {path: "var/lib/freehold", mode: 0o700, owner: imageUser}}
	for name, content := range map[string][]byte{
		"etc/ssl/certs/ca-certificates.crt": roots,
		"etc/passwd":                        fmt.Appendf(nil, "root:x:0:0::/:/sbin/nologin\nfreehold:x:%d:%[1]d::/tmp:/sbin/nologin\n", imageUser),
		"etc/group":                         fmt.Appendf(nil, "root:x:0:\nfreehold:x:%d:\n", imageUser),
	} {
		source := filepath.Join(dir, path.Base(name))
		if err := os.WriteFile(source, content, 0o644); err != nil {
			return nil, fmt.Errorf("stage %s: %w", name, err)
		}
		files = append(files, file{path: name, source: source, mode: 0o644})
	}
	return files, nil
}

// withParents returns files and their parent directories, sorted by path.
func withParents(files []file) []file {
	all := map[string]file{}
	for _, f := range files {
		for dir := path.Dir(f.path); dir != "." && all[dir].path == ""; dir = path.Dir(dir) {
			all[dir] = file{path: dir, mode: 0o755}
		}
		all[f.path] = f
	}
	return slices.SortedFunc(maps.Values(all), func(a, b file) int { return strings.Compare(a.path, b.path) })
}
