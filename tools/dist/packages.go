package main

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/goreleaser/nfpm/v2"
	"github.com/goreleaser/nfpm/v2/deb"
	"github.com/goreleaser/nfpm/v2/files"
	"github.com/goreleaser/nfpm/v2/rpm"
)

// writePackages writes a deb and an rpm package.
func (r *release) writePackages(p product, arch string) error {
	postInstall, err := r.script(p, "postinstall.sh")
	if err != nil {
		return err
	}
	preRemove, err := r.script(p, "preremove.sh")
	if err != nil {
		return err
	}
	for _, format := range []struct {
		nfpm.Packager
		depends, recommends, suggests []string
	}{{deb.Default, p.deb, p.recommends, p.debSuggests}, {rpm.DefaultRPM, p.rpm, nil, p.rpmSuggests}} {
		info := nfpm.WithDefaults(&nfpm.Info{
			Name: p.name, Description: p.description, Arch: arch, Version: r.packageVersion(), VersionSchema: "none",
			Maintainer: "The Freehold Authors", License: "Apache-2.0", Section: "admin", Priority: "optional",
			MTime: r.date, DisableGlobbing: true,
			Overridables: nfpm.Overridables{
				Depends: append([]string{"systemd"}, format.depends...), Recommends: format.recommends, Suggests: format.suggests,
				Contents: slices.Concat(
					contents("/usr", p.files, files.TypeFile),
					contents("/usr", p.service, files.TypeFile),
					contents("/", p.config, files.TypeConfigNoReplace),
				),
				Scripts: nfpm.Scripts{PostInstall: postInstall, PreRemove: preRemove},
				Deb:     nfpm.Deb{Compression: "zstd"},
				RPM:     nfpm.RPM{Compression: "zstd", BuildHost: "localhost"},
			},
		})
		if err := r.create(format.ConventionalFileName(info), func(w io.Writer) error { return format.Package(info, w) }); err != nil {
			return err
		}
	}
	return nil
}

func contents(dir string, list []file, kind string) (all files.Contents) {
	for _, f := range under(dir, list) {
		all = append(all, &files.Content{Source: f.source, Destination: f.path, Type: kind, FileInfo: &files.ContentFileInfo{Mode: f.mode}})
	}
	return all
}

// script fills in a maintainer script for p, and returns the path of the result.
func (r *release) script(p product, name string) (string, error) {
	text, err := os.ReadFile("deploy/packages/" + name)
	if err != nil {
		return "", fmt.Errorf("read the maintainer script: %w", err)
	}
	path := filepath.Join(r.stage, p.name+"."+name)
	return path, os.WriteFile(path, bytes.ReplaceAll(text, []byte("@NAME@"), []byte(p.name)), 0o644)
}

// described matches a tag, its prerelease, and what "git describe" appends to them.
var described = regexp.MustCompile(`^v?(\d+\.\d+\.\d+)(-.*?)??((?:-\d+-g[0-9a-f]+)?(?:-dirty)?)$`)

// packageVersion returns a version that dpkg and rpm sort in the order of the commits. A prerelease
// sorts before its release, and a commit without any tag before all releases.
func (r *release) packageVersion() string {
	// suffix turns a part such as "-rc-1" into separator + "rc.1".
	suffix := func(separator, part string) string {
		return strings.ReplaceAll(strings.Replace(part, "-", separator, 1), "-", ".")
	}
	if m := described.FindStringSubmatch(r.version); m != nil {
		return m[1] + suffix("~", m[2]) + suffix("+", m[3])
	}
	return "0.0.0" + suffix("+", r.date.Format("-20060102150405-")+r.version)
}
