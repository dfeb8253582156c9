package support

import (
	"archive/tar"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"
	"time"
)

// maxBundleBytes bounds the files of a bundle before compression.
const maxBundleBytes = 64 << 20

// bundle holds the files of an archive. They are rendered only when it is written, because the filter
// must have seen all objects before it judges any text. Only filter is not safe for concurrent use.
type bundle struct {
	filter *filter
	warn   func(text string)

	mu       sync.Mutex
	files    []file
	problems []string
}

type file struct {
	name   string
	render func() ([]byte, error)
}

var unsafeInName = regexp.MustCompile(`[^\w.-]+|^\.+`)

// fileName joins parts, which the server may have chosen, into a name that is safe to extract.
func fileName(dir, extension string, parts ...string) string {
	return fmt.Sprintf("%s/%.200s%s", dir, unsafeInName.ReplaceAllString(strings.Join(parts, "_"), "_"), extension)
}

func (b *bundle) add(name string, render func() ([]byte, error)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.files = append(b.files, file{name, render})
}

// addDocument adds what the filter allows of v, as JSON. It is not safe for concurrent use.
func (b *bundle) addDocument(name string, v any) {
	kept := b.filter.document(v)
	b.add(name, func() ([]byte, error) { return json.MarshalIndent(kept, "", "  ") })
}

func (b *bundle) addText(name, text string) {
	b.add(name, func() ([]byte, error) { return []byte(b.filter.text(text)), nil })
}

func (b *bundle) addProcessLog(name string, lines []string) {
	b.add(name, func() ([]byte, error) { return b.filter.processLog(lines), nil })
}

// miss records that the bundle lacks something, and why.
func (b *bundle) miss(what string, cause error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	problem := fmt.Sprintf("%s: %v", what, cause)
	b.problems = append(b.problems, problem)
	b.warn(problem)
}

// write writes a gzipped tar archive whose files are in dir. Nothing may be added meanwhile.
func (b *bundle) write(w io.Writer, dir string, now time.Time) error {
	compressor := gzip.NewWriter(w)
	archive := tar.NewWriter(compressor)
	put := func(name string, content []byte) error {
		header := &tar.Header{Name: dir + "/" + name, Mode: 0o600, Size: int64(len(content)), ModTime: now}
		if err := archive.WriteHeader(header); err != nil {
			return fmt.Errorf("add %s: %w", name, err)
		}
		if _, err := archive.Write(content); err != nil {
			return fmt.Errorf("add %s: %w", name, err)
		}
		return nil
	}
	room := maxBundleBytes
	for _, f := range b.files {
		content, err := f.render()
		if err == nil && len(content) > room {
			err = fmt.Errorf("the bundle has reached its limit of %d MiB", maxBundleBytes>>20)
		}
		if err != nil {
			b.miss(f.name, err)
			continue
		}
		room -= len(content)
		if err := put(f.name, content); err != nil {
			return err
		}
	}
	var missing strings.Builder
	for _, problem := range b.problems {
		missing.WriteString(b.filter.text(problem) + "\n")
	}
	if err := put("missing.txt", []byte(missing.String())); err != nil {
		return err
	}
	return errors.Join(archive.Close(), compressor.Close())
}
