package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// product is the content of an archive or package.
type product struct {
	name, description string
	// files have paths relative to an installation prefix, and config relative to the root.
	files, config []file
	// service has the unit and its user, which the image does not need.
	service []file
	// deb and rpm are the packages that it requires besides systemd.
	deb, rpm []string
	// recommends is for deb only.
	recommends []string
	// debSuggests and rpmSuggests are not installed by default.
	debSuggests, rpmSuggests []string
	inImage                  bool
}

// file is a file to install. Without a source, it is a directory.
type file struct {
	path, source string
	mode         fs.FileMode
	owner        int
}

// products returns the products of a platform.
func (r *release) products(system, arch string) ([]product, error) {
	stage := filepath.Join(r.stage, system+"-"+arch)
	binary := func(dir, name string) file {
		return file{path: path.Join(dir, name), source: filepath.Join(stage, name), mode: 0o755}
	}
	config := func(name string, mode fs.FileMode) file {
		return file{path: "etc/freehold/" + name, source: "deploy/packages/" + name, mode: mode}
	}
	unit := func(name string) file {
		return file{path: "lib/systemd/system/" + name + ".service", source: "deploy/systemd/" + name + ".service", mode: 0o644}
	}
	user := func(name string) file {
		return file{path: "lib/sysusers.d/" + name + ".conf", source: "deploy/systemd/" + name + ".sysusers", mode: 0o644}
	}

	products := []product{{
		name: "freehold", description: "Server and CLI of the Freehold private cloud, with OpenTofu",
		files:   []file{binary("bin", "freehold"), binary("libexec/freehold", "tofu")},
		config:  []file{config("server.yaml", 0o644), config("server.env", 0o600)},
		service: []file{unit("freehold"), user("freehold")},
		deb:     []string{"ca-certificates"}, rpm: []string{"ca-certificates"}, inImage: true,
		debSuggests: []string{"ceph-common"}, rpmSuggests: []string{"ceph-common"},
	}, {
		name: "freehold-agent", description: "Agent that runs Freehold streams on a node",
		files:   []file{binary("bin", "freehold-agent")},
		config:  []file{config("agent.env", 0o600)},
		service: []file{unit("freehold-agent"), user("freehold-agent")},
		deb:     []string{"ca-certificates"}, rpm: []string{"ca-certificates"}, inImage: true,
	}}
	switch {
	case system == "windows":
		products = []product{{name: "freehold", files: []file{binary("bin", "freehold.exe")}}}
	case system != "linux":
		products = []product{{name: "freehold", files: []file{binary("bin", "freehold")}}}
	case arch == "amd64":
		products = append(products, product{
			name: "metald", description: "Daemon that runs Freehold virtual machines on a host",
			files:   []file{binary("bin", "metald"), binary("bin", "metald-launch"), binary("bin", nodePlugin)},
			config:  []file{config("metald.yaml", 0o644)},
			service: []file{unit("metald")},
			deb:     []string{"ca-certificates", "nftables", "qemu-system-x86 (>= 1:7.2)", "qemu-utils"}, recommends: []string{"ovmf", "swtpm"},
			rpm:         []string{"ca-certificates", "nftables", "edk2-ovmf", "qemu-kvm-core", "qemu-img", "swtpm", "util-linux"},
			debSuggests: []string{"ceph-common", "qemu-block-extra"}, rpmSuggests: []string{"ceph-common", "qemu-kvm-block-rbd"},
		})
	}

	for i := range products {
		p := &products[i]
		text, err := notices(p.files, system, arch)
		if err != nil {
			return nil, fmt.Errorf("collect the licenses of %s: %w", p.name, err)
		}
		source := filepath.Join(stage, p.name+".notices")
		if err := os.WriteFile(source, text, 0o644); err != nil {
			return nil, fmt.Errorf("stage the licenses of %s: %w", p.name, err)
		}
		// Licenses do not go in share/doc, which minimal installations leave out.
		dir := "share/licenses/" + p.name
		p.files = append(p.files, file{path: dir + "/LICENSE", source: "LICENSE", mode: 0o644}, file{path: dir + "/THIRD-PARTY", source: source, mode: 0o644})
	}
	return products, nil
}

const noticesHeader = `The binaries contain the Go standard library and the Go modules below, unmodified.
"go mod download MODULE@VERSION" fetches the source code of a module. This includes those under the
Mozilla Public License 2.0, such as OpenTofu (https://github.com/opentofu/opentofu).
`

var licenseFile = regexp.MustCompile(`(?i)^(.*[-_.])?((un)?licen[cs]e|copying|notice|patents)([-_.].*)?$`)

// notices returns the license texts of the modules that the binaries are built from.
func notices(binaries []file, system, arch string) ([]byte, error) {
	const format = `{{if .Standard}}std {{.Root}}{{else if not .Module.Main}}{{with or .Module.Replace .Module}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}{{end}}`
	var modules []string
	for _, binary := range binaries {
		name := strings.TrimSuffix(path.Base(binary.path), ".exe")
		dir, pkg := ".", "./cmd/"+name
		if name == "tofu" {
			dir, pkg = "tools/tofu", "github.com/opentofu/opentofu/cmd/tofu"
		}
		cmd := exec.Command("go", "list", "-buildvcs=false", "-deps", "-f", format, pkg)
		cmd.Dir = dir
		cmd.Stderr = os.Stderr
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS="+system, "GOARCH="+arch)
		out, err := cmd.Output()
		if err != nil {
			return nil, fmt.Errorf("go list %s: %w", pkg, err)
		}
		modules = slices.AppendSeq(modules, strings.Lines(string(out)))
	}
	slices.Sort(modules)

	text := bytes.NewBufferString(noticesHeader)
	for _, line := range slices.Compact(modules) {
		module, dir, _ := strings.Cut(strings.TrimSuffix(line, "\n"), " ")
		entries, err := os.ReadDir(dir)
		if err != nil {
			return nil, fmt.Errorf("list module %s: %w", module, err)
		}
		fmt.Fprintf(text, "\n======== %s\n", module)
		found := false
		for _, entry := range entries {
			if entry.IsDir() || !licenseFile.MatchString(entry.Name()) || path.Ext(entry.Name()) == ".go" {
				continue
			}
			content, err := os.ReadFile(filepath.Join(dir, entry.Name()))
			if err != nil {
				return nil, fmt.Errorf("read the license of %s: %w", module, err)
			}
			fmt.Fprintf(text, "\n-------- %s\n\n%s", entry.Name(), content)
			found = true
		}
		if !found {
			fmt.Fprintln(os.Stderr, "warning:", module, "has no license file")
		}
	}
	return text.Bytes(), nil
}
