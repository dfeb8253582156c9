package tail

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

var (
	numberSuffix = regexp.MustCompile(`^\.\d{1,5}$`)
	dateSuffix   = regexp.MustCompile(`^[._-]\d{4}[._-]?\d\d[._-]?\d\d[\dTZ:._-]*$`)
	date         = regexp.MustCompile(`20\d\d[._-]?\d\d[._-]?\d\d([T_-]?\d\d)*`)
	digits       = regexp.MustCompile(`\d+`)
)

// isRotatedName reports whether name is unmistakably that of a rotated version of the file base.
// For app.log, that excludes app-2.log, which may be the log of another program.
func isRotatedName(base, name string) bool {
	if suffix, ok := strings.CutPrefix(name, base); ok {
		return suffix == ".old" || numberSuffix.MatchString(suffix) || dateSuffix.MatchString(suffix)
	}
	suffix, ok := strings.CutPrefix(stem(name), stem(base))
	return ok && filepath.Ext(name) == filepath.Ext(base) && dateSuffix.MatchString(suffix)
}

func stem(name string) string { return strings.TrimSuffix(name, filepath.Ext(name)) }

// namingScheme returns name without the parts that may vary between rotations of the file base. Other
// numbers remain, because they tell worker-1.log from worker-2.log.
func namingScheme(base, name string) string {
	if suffix, ok := strings.CutPrefix(name, stem(base)); ok {
		return stem(base) + digits.ReplaceAllString(suffix, "/")
	}
	return date.ReplaceAllString(name, "/")
}

// entry is a regular file that a scan has found.
type entry struct {
	path string
	info os.FileInfo
	// current means that the tailed path leads to this file. rotated means that its name is that of a
	// rotated version, and related that it at least starts like one.
	current, rotated, related bool
	scheme                    string
	owner                     *cursor
	// file and content are set by open.
	file    *os.File
	content fingerprint
}

func (e *entry) inode() uint64 { return e.info.Sys().(*syscall.Stat_t).Ino }

// generation returns the N of a name such as app.log.N or app.N.log, or 0.
func (e *entry) generation() int {
	for _, ext := range []string{filepath.Ext(e.path), filepath.Ext(stem(e.path))} {
		if numberSuffix.MatchString(ext) {
			n, _ := strconv.Atoi(ext[1:])
			return n
		}
	}
	return 0
}

// errRotating means that a file was renamed or truncated during a scan.
var errRotating = errors.New("the file keeps being rotated")

func (e *entry) open() error {
	if e.file != nil {
		return nil
	}
	f, err := os.Open(e.path)
	if errors.Is(err, os.ErrNotExist) {
		return errRotating
	}
	if err != nil {
		return err
	}
	info, err := f.Stat()
	if err == nil {
		e.content, err = takeFingerprint(f, info.Size())
	}
	if err != nil || !os.SameFile(info, e.info) {
		_ = f.Close()
		return cmp.Or(ignoreEOF(err), errRotating)
	}
	e.file = f
	return nil
}

// list returns the file at path, those at the known paths, and the related files in its directory, or
// all files there. They are sorted by age, with the current file last.
func list(path string, known []string, all bool) ([]*entry, error) {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	path = filepath.Clean(path)
	dir, base := filepath.Dir(path), filepath.Base(path)
	siblings, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("look for rotated files: %w", err)
	}
	paths := append([]string{path}, known...)
	for _, s := range siblings {
		if s.Type().IsRegular() && (all || strings.HasPrefix(s.Name(), stem(base))) {
			paths = append(paths, filepath.Join(dir, s.Name()))
		}
	}
	var entries, current []*entry
	listed := map[fileID]bool{}
	for _, p := range paths {
		info, err := os.Stat(p)
		switch {
		case errors.Is(err, os.ErrNotExist):
			continue
		case err != nil:
			return nil, err
		case p == path && !info.Mode().IsRegular():
			return nil, fmt.Errorf("%s is not a regular file", p)
		case !info.Mode().IsRegular() || listed[idOf(info)]:
			continue
		}
		listed[idOf(info)] = true
		name := filepath.Base(p)
		e := &entry{
			path: p, info: info, current: p == path, scheme: namingScheme(base, name),
			rotated: isRotatedName(base, name), related: strings.HasPrefix(name, stem(base)),
		}
		if e.current {
			current = append(current, e)
		} else {
			entries = append(entries, e)
		}
	}
	slices.SortFunc(entries, func(a, b *entry) int {
		return cmp.Or(a.info.ModTime().Compare(b.info.ModTime()), b.generation()-a.generation(), cmp.Compare(a.path, b.path))
	})
	return append(entries, current...), nil
}

// fileID identifies a file while it is open.
type fileID struct{ device, inode uint64 }

func idOf(info os.FileInfo) fileID {
	stat := info.Sys().(*syscall.Stat_t)
	return fileID{stat.Dev, stat.Ino}
}
