package main

import (
	"archive/tar"
	"archive/zip"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"slices"

	"github.com/klauspost/compress/gzip"
)

// writeArchive writes a tree that can be extracted into a prefix such as /usr/local. It has no
// entries for directories, so that it does not change those that exist.
func (r *release) writeArchive(p product, system, arch string) error {
	name := fmt.Sprintf("%s_%s_%s_%s", p.name, r.version, system, arch)
	files := under(name, slices.Concat(p.files, p.service, p.config))
	if system == "windows" {
		return r.create(name+".zip", func(w io.Writer) error { return r.writeZip(w, files) })
	}
	return r.create(name+".tar.gz", func(w io.Writer) error { return r.writeTarGzip(w, files) })
}

// under returns a copy of files with dir prepended to their paths.
func under(dir string, files []file) []file {
	files = slices.Clone(files)
	for i := range files {
		files[i].path = path.Join(dir, files[i].path)
	}
	return files
}

func (r *release) writeTarGzip(w io.Writer, files []file) error {
	compressed := gzip.NewWriter(w)
	return errors.Join(r.writeTar(compressed, files), compressed.Close())
}

func (r *release) writeTar(w io.Writer, files []file) error {
	archive := tar.NewWriter(w)
	for _, f := range files {
		header := &tar.Header{Typeflag: tar.TypeDir, Name: f.path + "/", Mode: int64(f.mode), Uid: f.owner, Gid: f.owner, ModTime: r.date}
		var content []byte
		if f.source != "" {
			var err error
			if content, err = os.ReadFile(f.source); err != nil {
				return fmt.Errorf("read the content of %s: %w", f.path, err)
			}
			header.Typeflag = tar.TypeReg
			header.Name = f.path
			header.Size = int64(len(content))
		}
		if err := archive.WriteHeader(header); err != nil {
			return fmt.Errorf("write the header of %s: %w", f.path, err)
		}
		if _, err := archive.Write(content); err != nil {
			return fmt.Errorf("archive %s: %w", f.path, err)
		}
	}
	return archive.Close()
}

func (r *release) writeZip(w io.Writer, files []file) error {
	archive := zip.NewWriter(w)
	for _, f := range files {
		content, err := os.ReadFile(f.source)
		if err != nil {
			return fmt.Errorf("read the content of %s: %w", f.path, err)
		}
		header := &zip.FileHeader{Name: f.path, Method: zip.Deflate, Modified: r.date}
		header.SetMode(f.mode)
		entry, err := archive.CreateHeader(header)
		if err != nil {
			return fmt.Errorf("write the header of %s: %w", f.path, err)
		}
		if _, err := entry.Write(content); err != nil {
			return fmt.Errorf("archive %s: %w", f.path, err)
		}
	}
	return archive.Close()
}
