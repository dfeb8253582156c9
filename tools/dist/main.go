// Command dist packages prebuilt binaries as archives, deb and rpm packages, and an OCI image.
// tools/dist.sh builds the binaries and runs it from the root of the repository.
package main

import (
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// release writes the artifacts of one version.
type release struct {
	// version is the output of "git describe", and date the time of the commit.
	version string
	date    time.Time
	// stage has the binaries in a directory OS-ARCH for each platform. It also holds temporary files.
	stage, out string
	sums       map[string][]byte
}

func main() {
	r := &release{sums: map[string][]byte{}}
	flag.StringVar(&r.version, "version", "", "version of the binaries")
	flag.StringVar(&r.stage, "stage", "", "directory with the binaries of each platform in OS-ARCH")
	flag.StringVar(&r.out, "out", "", "output directory")
	date := flag.Int64("date", 0, "time of the commit, in seconds since 1970")
	flag.Parse()
	r.date = time.Unix(*date, 0).UTC()
	if err := r.write(flag.Args()); err != nil {
		fmt.Fprintln(os.Stderr, "dist:", err)
		os.Exit(1)
	}
}

func (r *release) write(platforms []string) error {
	if r.version == "" || r.stage == "" || r.out == "" || len(platforms) == 0 {
		return errors.New("usage: dist -version VERSION -date SECONDS -stage DIR -out DIR OS/ARCH...")
	}
	if err := r.clean(); err != nil {
		return fmt.Errorf("clean the output directory: %w", err)
	}
	images := map[string][]file{}
	for _, platform := range platforms {
		system, arch, _ := strings.Cut(platform, "/")
		products, err := r.products(system, arch)
		if err != nil {
			return err
		}
		for _, p := range products {
			if err := r.writeArchive(p, system, arch); err != nil {
				return err
			}
			if system != "linux" {
				continue
			}
			if err := r.writePackages(p, arch); err != nil {
				return err
			}
			if err := r.writeNodePluginImage(p, arch); err != nil {
				return err
			}
			if p.inImage {
				images[arch] = append(images[arch], p.files...)
			}
		}
	}
	if len(images) > 0 {
		if err := r.writeServerImage(images); err != nil {
			return err
		}
	}
	var sums []byte
	for _, name := range slices.Sorted(maps.Keys(r.sums)) {
		sums = fmt.Appendf(sums, "%x  %s\n", r.sums[name], name)
	}
	return os.WriteFile(filepath.Join(r.out, "SHA256SUMS"), sums, 0o644)
}

// clean removes the artifacts of the previous run, so that a wildcard matches only one version.
func (r *release) clean() error {
	sums, err := os.ReadFile(filepath.Join(r.out, "SHA256SUMS"))
	if errors.Is(err, fs.ErrNotExist) {
		return os.MkdirAll(r.out, 0o755)
	}
	for line := range strings.Lines(string(sums)) {
		_, name, _ := strings.Cut(strings.TrimSpace(line), "  ")
		if strings.HasPrefix(name, "freehold") || strings.HasPrefix(name, "metald") {
			err = errors.Join(err, os.RemoveAll(filepath.Join(r.out, name)))
		}
	}
	return err
}

// create writes an artifact and records its checksum.
func (r *release) create(name string, write func(io.Writer) error) error {
	path := filepath.Join(r.out, name)
	fmt.Fprintln(os.Stderr, "==> Writing", path)
	sum := sha256.New()
	if err := writeFile(path, func(w io.Writer) error { return write(io.MultiWriter(w, sum)) }); err != nil {
		return err
	}
	r.sums[name] = sum.Sum(nil)
	return nil
}

// writeFile creates a file, and removes it again if write fails.
func writeFile(path string, write func(io.Writer) error) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	if err := errors.Join(write(f), f.Close()); err != nil {
		return errors.Join(fmt.Errorf("write %s: %w", path, err), os.Remove(path))
	}
	return nil
}
