package images

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"strings"
	"syscall"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// pullAttempts is the number of quick attempts after which a download from the catalog has failed.
	pullAttempts = 3
	// A failed download is repeated after outageDelay, or after faultDelay if the publisher's files are
	// missing or wrong.
	outageDelay = 5 * time.Minute
	faultDelay  = 6 * time.Hour
	// buildTimeout is how long a site may take to build a disk.
	buildTimeout     = 5 * time.Minute
	maxChecksumBytes = 1 << 20
)

var errMismatch = errors.New("checksum mismatch")

// reconcilePull downloads the disk of an image from the catalog. Unlike other downloads, it stalls
// the image after a few failures of any kind, because somebody is usually waiting for a VM.
func (s *Service) reconcilePull(ctx context.Context, img *atlas.Image) (time.Duration, error) {
	if next, ok := s.nextPull.Load(img.Name); ok && isStalled(img.Status.Readiness) {
		if wait := time.Until(next.(time.Time)); wait > 0 {
			return wait, nil
		}
	}
	s.nextPull.Delete(img.Name)
	failure := s.pullWithRetries(ctx, img)
	if failure == nil || imageChanged(failure) {
		return 0, failure
	}
	delay := outageDelay
	if isPermanent(failure) {
		delay = faultDelay
	}
	s.nextPull.Store(img.Name, time.Now().Add(delay))
	return delay, task.Edit(ctx, s.cfg.Store, atlas.Images, img, func(latest *atlas.Image) {
		latest.Status.Progress = nil
		setState(&latest.Status.Readiness, reasonFailed, explainPull(img, s.cfg.Mirror, failure))
	})
}

// explainPull returns the message for an image whose download has failed.
func explainPull(img *atlas.Image, mirror publishers.Mirror, failure error) string {
	retry := fmt.Sprintf("then run 'freehold retry image %s'", img.Name)
	if errors.Is(failure, syscall.ENOSPC) {
		return fmt.Sprintf("%s; %s", failure, retry)
	}
	remedy := mirror.Remedy()
	if len(img.Status.Content.Files) > 0 {
		lost := describeLost(img.Status.Content, []string{atlasv1.FileRootFS})
		remedy = lost + ", and a newer build cannot replace it; restore the blob store, or " + remedy
	}
	return fmt.Sprintf("%s; %s, %s", failure, remedy, retry)
}

func imageChanged(err error) bool {
	return errors.Is(err, store.ErrNotFound) || errors.Is(err, store.ErrConflict)
}

func (s *Service) pullWithRetries(ctx context.Context, img *atlas.Image) error {
	e, ok := findEntry(img.Spec.Catalog)
	if !ok {
		return permanentf("%s is no longer in the catalog", img.Spec.Catalog)
	}
	from := e.locate(s.cfg.Mirror, img.Spec.Architecture)
	for attempt := 1; ; attempt++ {
		err := s.pull(ctx, img, from)
		// A mismatch may only mean that a new build is being published, or has not reached all of the
		// publisher's own mirrors.
		hopeless := isPermanent(err) && !errors.Is(err, errMismatch)
		if err == nil || imageChanged(err) || hopeless || attempt == pullAttempts {
			return err
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(time.Duration(attempt) * time.Second):
		}
	}
}

// pull stores the disk at from, if it has the digest that the publisher currently lists.
func (s *Service) pull(ctx context.Context, img *atlas.Image, from location) error {
	source := origin{url: from.directory + from.file}
	if from.onDemand {
		source.headerTimeout = buildTimeout
	}
	if from.checksums != "" {
		want, err := s.publishedDigest(ctx, from)
		if err != nil {
			return fmt.Errorf("download %s: %w", from.directory+from.checksums, err)
		}
		source.verify = func(r io.Reader) io.Reader {
			return &verifier{source: r, sum: from.hash.New(), want: want, list: from.checksums}
		}
	}
	if err := s.download(ctx, img, atlasv1.FileRootFS, source); err != nil {
		return fmt.Errorf("download %s: %w", source.url, err)
	}
	return nil
}

func (s *Service) publishedDigest(ctx context.Context, from location) ([]byte, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, stallTimeout, errStalled)
	defer cancel()
	resp, err := s.get(ctx, from.directory+from.checksums)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if strings.HasPrefix(from.directory, "https:") && resp.Request.URL.Scheme != "https" {
		return nil, permanentf("the site redirects to a URL without TLS")
	}
	list, err := io.ReadAll(io.LimitReader(resp.Body, maxChecksumBytes))
	if err != nil {
		return nil, err
	}
	digest := findDigest(string(list), from.file)
	if len(digest) != from.hash.Size() {
		return nil, permanentf("it has no %s digest for %s", from.hash, from.file)
	}
	return digest, nil
}

// findDigest returns the digest of file from the output of a tool like sha256sum, or nil.
func findDigest(list, file string) []byte {
	for line := range strings.Lines(list) {
		fields := strings.Fields(line)
		if len(fields) != 2 || strings.TrimLeft(fields[1], "*./") != file {
			continue
		}
		if digest, err := hex.DecodeString(fields[0]); err == nil {
			return digest
		}
	}
	return nil
}

// verifier fails at the end of a file that has the wrong digest, so that the file is never stored.
type verifier struct {
	source io.Reader
	sum    hash.Hash
	want   []byte
	list   string
}

func (v *verifier) Read(p []byte) (int, error) {
	n, err := v.source.Read(p)
	v.sum.Write(p[:n])
	if errors.Is(err, io.EOF) && !bytes.Equal(v.sum.Sum(nil), v.want) {
		return n, permanentf("%w: the file's digest starts with %.8x, but that in %s with %.8x", errMismatch, v.sum.Sum(nil), v.list, v.want)
	}
	return n, err
}
