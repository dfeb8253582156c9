package resource

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"freehold.dev/freehold/api/meta"
)

// maxReferencedSize exceeds the server's limit for every field that can come from a file.
const maxReferencedSize = 2 << 20

// fileReader reads manifests and the files that they refer to.
type fileReader struct {
	*Registry
	// roots are the working directory and the directories of -f.
	roots      []string
	referenced []os.FileInfo
	// skipped lists the subdirectories that only -R would read, and links to directories.
	skipped []string
}

// manifestFile is a file that may hold manifests.
type manifestFile struct {
	path string
	// explicit is false for a file that was found in a directory.
	explicit  bool
	manifests []*manifest
	errs      []error
}

// read returns the manifests in paths, and all errors. If complete is set, a manifest in a skipped
// subdirectory is an error.
func (r *fileReader) read(ctx context.Context, paths []string, complete bool) (all []*manifest, errs []error) {
	files, err := r.expand(paths, r.recursive)
	if err != nil {
		return nil, []error{err}
	}
	r.roots = []string{"."}
	for _, path := range paths {
		if !isDir(path) {
			path, _ = filepath.Split(path)
		}
		r.roots = append(r.roots, path)
	}
	for _, f := range files {
		f.manifests, f.errs = r.readManifestFile(ctx, f.path)
		for _, m := range f.manifests {
			if err := r.inline(m, f.path); err != nil {
				f.errs = append(f.errs, fmt.Errorf("%s: %w", m.source, err))
			}
		}
	}
	// Only now is it known which files are patches or pipelines.
	for _, f := range files {
		switch {
		case len(f.manifests) == 0 && r.isReferenced(f.path):
		case !f.explicit && len(f.errs) > 0 && !r.mayBeManifest(ctx, f.path):
			r.Notef("Skipping %s, which is not a manifest, and to which none refers.\n", f.path)
		default:
			all = append(all, f.manifests...)
			errs = append(errs, f.errs...)
		}
	}
	unread := func(f *manifestFile) bool {
		wasRead := slices.ContainsFunc(files, func(other *manifestFile) bool { return sameFile(other.path, f.path) })
		return !wasRead && !r.isReferenced(f.path) && r.mayBeManifest(ctx, f.path)
	}
	for _, dir := range r.skipped {
		remedy := "use -R to include it"
		if r.recursive {
			remedy = "it is a link, so name it with -f"
		}
		switch below, err := r.expand([]string{dir}, true); {
		case err == nil && !slices.ContainsFunc(below, unread):
		case complete:
			errs = append(errs, fmt.Errorf("--prune could delete what the directory %s declares; %s, or name the files", dir, remedy))
		default:
			r.Notef("Skipping directory %s; %s.\n", dir, remedy)
		}
	}
	return all, errs
}

// expand replaces each directory with the YAML and JSON files in it.
func (r *fileReader) expand(paths []string, recursive bool) (files []*manifestFile, _ error) {
	for _, name := range paths {
		if info, err := os.Stat(name); name == "-" || err != nil || !info.IsDir() {
			files = append(files, &manifestFile{path: name, explicit: true})
			continue
		}
		if resolved, err := filepath.EvalSymlinks(name); err == nil && strings.Contains(name, "..") {
			name = resolved // filepath.Join would remove "link/.."
		}
		err := fs.WalkDir(os.DirFS(name), ".", func(path string, e fs.DirEntry, err error) error {
			switch {
			case err != nil || path == ".":
				return err
			case e.IsDir() && strings.HasPrefix(e.Name(), "."):
				return fs.SkipDir
			case e.IsDir() && !recursive:
				r.skipped = append(r.skipped, filepath.Join(name, path))
				return fs.SkipDir
			case e.Type() == fs.ModeSymlink && !strings.HasPrefix(e.Name(), ".") && isDir(filepath.Join(name, path)):
				r.skipped = append(r.skipped, filepath.Join(name, path))
			case !e.IsDir() && slices.Contains([]string{".yaml", ".yml", ".json"}, filepath.Ext(path)):
				files = append(files, &manifestFile{path: filepath.Join(name, path)})
			}
			return nil
		})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
	}
	return files, nil
}

// mayBeManifest reports false only for a readable file in which nothing resembles a manifest. Skipping
// a damaged manifest would let --prune delete its objects.
func (r *fileReader) mayBeManifest(ctx context.Context, path string) bool {
	_, content, err := r.ReadFile(path, maxManifestSize)
	if err != nil {
		return true
	}
	next := splitDocuments(content)
	for {
		data, err := next()
		if err != nil {
			return !errors.Is(err, io.EOF)
		}
		var document any
		resembles := DecodeStrict(data, &document) != nil
		if _, isText := document.(string); isText {
			return true
		}
		meta.VisitField(document, "kind", func(top map[string]any, key string) {
			kind, _ := top[key].(string)
			_, err := r.Lookup(ctx, kind)
			knownKind := err == nil
			hasManifestField := top["metadata"] != nil || top["spec"] != nil || top["items"] != nil
			resembles = resembles || knownKind || hasManifestField
		})
		if resembles {
			return true
		}
	}
}

func (r *fileReader) isReferenced(path string) bool {
	info, err := os.Stat(path)
	return err == nil && slices.ContainsFunc(r.referenced, func(other os.FileInfo) bool { return os.SameFile(info, other) })
}

// inline replaces the references to files in the spec of m, such as patchFile, with their content.
// source is the file that declares m.
func (r *fileReader) inline(m *manifest, source string) error {
	spec := unstructured(m.spec)
	m.files = map[string]string{}
	var errs []error
	for _, path := range m.Kind.Manifests.FileFields {
		meta.VisitField(spec, path, func(holder map[string]any, key string) {
			reference, present := holder[key+"File"]
			if !present {
				return
			}
			file, content, err := r.readReference(reference, source)
			if holder[key] != nil {
				err = fmt.Errorf("cannot be combined with %s", key)
			}
			if err != nil {
				errs = append(errs, fmt.Errorf("spec.%sFile: %w", path, err))
			}
			delete(holder, key+"File")
			holder[key] = content
			m.files["spec."+path] = file
		})
	}
	if len(m.files) > 0 {
		m.spec = mustJSON(spec)
	}
	return errors.Join(errs...)
}

func (r *fileReader) readReference(reference any, source string) (file, content string, _ error) {
	file, _ = reference.(string)
	if file == "" || file == "-" {
		return "", "", errors.New("must be the path of a file")
	}
	if !filepath.IsAbs(file) {
		dir, _ := filepath.Split(source)
		file = dir + filepath.FromSlash(file) // filepath.Join would remove "link/.."
	}
	info, err := os.Stat(file)
	if err != nil {
		return "", "", err
	}
	if sameFile(file, source) {
		return "", "", fmt.Errorf("%s is the manifest itself", file)
	}
	r.referenced = append(r.referenced, info)
	if !r.mayRead(file) {
		return "", "", fmt.Errorf("%s is hidden, or outside the working directory and those of -f; name its directory with --allow-files-in", file)
	}
	switch _, data, err := r.ReadFile(file, maxReferencedSize); {
	case err != nil:
		return "", "", err
	case len(bytes.TrimSpace(data)) == 0:
		return "", "", fmt.Errorf("%s is empty", file)
	case !utf8.Valid(data):
		return "", "", fmt.Errorf("%s is not UTF-8 text", file)
	default:
		return file, string(data), nil
	}
}

// mayRead reports whether a manifest may refer to file. Otherwise, the manifest of a pull request could
// make diff print the credentials of the job that checks it.
func (r *fileReader) mayRead(file string) bool {
	for _, root := range r.roots {
		path, inside := pathBelow(root, file)
		hidden := strings.Contains("/"+filepath.ToSlash(path), "/.")
		if inside && !hidden {
			return true
		}
	}
	return slices.ContainsFunc(r.allowedDirs, func(dir string) bool {
		_, inside := pathBelow(dir, file)
		return inside
	})
}

// pathBelow returns the path of file relative to dir, and whether it is inside dir. It follows links.
func pathBelow(dir, file string) (path string, inside bool) {
	dir, dirErr := realPath(dir)
	file, fileErr := realPath(file)
	path, err := filepath.Rel(dir, file)
	return path, errors.Join(dirErr, fileErr, err) == nil && filepath.IsLocal(path)
}

// realPath returns the absolute form of path, without links.
func realPath(path string) (string, error) {
	if !filepath.IsAbs(path) {
		dir, err := os.Getwd()
		if err != nil {
			return "", fmt.Errorf("find the working directory: %w", err)
		}
		path = dir + string(filepath.Separator) + path // filepath.Abs would remove "link/.."
	}
	return filepath.EvalSymlinks(path)
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

func sameFile(a, b string) bool {
	x, errX := os.Stat(a)
	y, errY := os.Stat(b)
	return errX == nil && errY == nil && os.SameFile(x, y)
}
