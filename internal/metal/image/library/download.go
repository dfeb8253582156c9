package library

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/outbound"
	"freehold.dev/freehold/internal/metal/vm"
)

// maxBackoffFactor caps the retry delay, as a multiple of Config.Backoff.
const maxBackoffFactor = 30

// errRangeMismatch means that the server's file does not match the partial download.
var errRangeMismatch = errors.New("server returned an inconsistent range")

func newClient(c Config) *http.Client {
	return download.NewClient(c.Server.Wrap(download.NewTransport(c.StallTimeout)))
}

// fileDownload is a resumable download of one file.
type fileDownload struct {
	fetch *fetch
	name  string
	path  string
	// resumed is set if the data came from more than one response.
	resumed bool

	hash   hash.Hash
	offset int64
	info   resumeInfo
}

// resumeInfo is stored next to a partial download.
type resumeInfo struct {
	SHA256 string `json:"sha256"`
	// Validator is the strong ETag or Last-Modified value, if the server sent one.
	Validator string `json:"validator"`
	// Total is the file size, or 0 if unknown.
	Total int64 `json:"total"`
}

// run downloads the file and returns its digest. It gives up after Config.MaxAttempts consecutive
// attempts without progress.
func (d *fileDownload) run(ctx context.Context) (digest string, err error) {
	l := d.fetch.library
	file, err := os.OpenFile(d.path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return "", fmt.Errorf("open partial download: %w", fsutil.StripPath(err))
	}
	defer file.Close()
	if err := d.load(file); err != nil {
		return "", fmt.Errorf("resume partial download: %w", fsutil.StripPath(err))
	}
	delays := retry.NewBackOff(l.Backoff, l.Backoff*maxBackoffFactor)
	furthest := d.offset
	for failures := 0; ; {
		err := d.attempt(ctx, file)
		if err == nil {
			break
		}
		if ctx.Err() != nil {
			return "", context.Cause(ctx)
		}
		var status *download.StatusError
		switch {
		case errors.Is(err, image.ErrIntegrity), errors.Is(err, vm.ErrInsufficientCapacity), fsutil.IsFull(err):
			return "", err
		case errors.As(err, &status) && download.IsPermanent(status):
			return "", fmt.Errorf("%w: %w; if the URL is signed, it may have expired", image.ErrUnavailable, status)
		case download.IsPermanent(err):
			return "", fmt.Errorf("%w: %s", image.ErrUnavailable, reason(err))
		case d.offset > furthest:
			failures = 0
			furthest = d.offset
			delays.Reset()
		default:
			failures++
		}
		if failures >= l.MaxAttempts {
			return "", fmt.Errorf("%w: %s", image.ErrUnavailable, reason(err))
		}
		l.Logger.Debug("retrying image download", slog.String("ref", d.fetch.ref), slog.String("artifact", d.name), slog.String("reason", reason(err)))
		select {
		case <-time.After(delays.NextBackOff()):
		case <-ctx.Done():
			return "", context.Cause(ctx)
		}
	}
	if d.offset == 0 {
		return "", fmt.Errorf("%w: file is empty", image.ErrIntegrity)
	}
	return hex.EncodeToString(d.hash.Sum(nil)), nil
}

// load restores the state of a partial download.
func (d *fileDownload) load(file *os.File) error {
	src, _ := d.fetch.source(d.name)
	d.hash = sha256.New()
	d.offset = 0
	data, err := os.ReadFile(d.path + ".json")
	if err != nil || json.Unmarshal(data, &d.info) != nil || d.info.SHA256 != src.SHA256 {
		return d.restart(file)
	}
	if d.offset, err = io.Copy(d.hash, io.NewSectionReader(file, 0, 1<<62)); err != nil {
		return err
	}
	d.resumed = d.offset > 0
	return nil
}

// restart discards the data downloaded so far.
func (d *fileDownload) restart(file *os.File) error {
	src, _ := d.fetch.source(d.name)
	d.hash = sha256.New()
	d.offset = 0
	d.resumed = false
	d.info = resumeInfo{SHA256: src.SHA256}
	return file.Truncate(0)
}

// discard removes the download.
func (d *fileDownload) discard() {
	_ = os.Remove(d.path)
	_ = os.Remove(d.path + ".json")
}

// attempt requests the rest of the file and appends it.
func (d *fileDownload) attempt(ctx context.Context, file *os.File) error {
	if d.info.Total > 0 && d.offset == d.info.Total {
		return file.Sync()
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	body, err := d.request(ctx, file)
	if err != nil {
		return err
	}
	defer body.Close()

	l := d.fetch.library
	watchdog := time.AfterFunc(l.StallTimeout, func() { cancel(outbound.ErrStalled) })
	defer watchdog.Stop()
	limit := d.fetch.limit(d.name)
	reserved := max(d.info.Total, d.offset)
	buffer := make([]byte, 256<<10)
	for {
		n, err := body.Read(buffer)
		watchdog.Reset(l.StallTimeout)
		if n > 0 {
			if d.offset+int64(n) > limit {
				return errTooLarge(limit)
			}
			if d.offset+int64(n) > reserved {
				reserved = d.offset + int64(n) + reserveStep
				if err := d.fetch.reserve(ctx, reserved); err != nil {
					return err
				}
			}
			if _, err := file.WriteAt(buffer[:n], d.offset); err != nil {
				return fmt.Errorf("write partial download: %w", fsutil.StripPath(err))
			}
			d.hash.Write(buffer[:n])
			d.offset += int64(n)
		}
		switch {
		case errors.Is(err, io.EOF) && d.offset < d.info.Total:
			return io.ErrUnexpectedEOF
		case errors.Is(err, io.EOF):
			return fsutil.StripPath(file.Sync())
		case err != nil && errors.Is(context.Cause(ctx), outbound.ErrStalled):
			return outbound.ErrStalled
		case err != nil:
			return err
		}
	}
}

// request returns a response body that starts at d.offset.
func (d *fileDownload) request(ctx context.Context, file *os.File) (io.ReadCloser, error) {
	l := d.fetch.library
	src, _ := d.fetch.source(d.name)
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, src.URL, http.NoBody)
	if err != nil {
		return nil, fmt.Errorf("%w: invalid URL", image.ErrIntegrity)
	}
	req.Header.Set("User-Agent", "freehold-metald")
	if d.offset > 0 {
		req.Header.Set("Range", "bytes="+strconv.FormatInt(d.offset, 10)+"-")
		if d.info.Validator != "" {
			req.Header.Set("If-Range", d.info.Validator)
		}
	}
	resp, err := l.client.Do(req)
	if err != nil {
		return nil, err
	}
	body := resp.Body
	if err := d.handleHeaders(ctx, file, resp); err != nil {
		_ = body.Close()
		return nil, err
	}
	return body, nil
}

// handleHeaders checks the response's status and range, reserves space and saves the resume info.
func (d *fileDownload) handleHeaders(ctx context.Context, file *os.File, resp *http.Response) error {
	var total int64
	switch resp.StatusCode {
	case http.StatusOK:
		if d.offset > 0 {
			if err := d.restart(file); err != nil {
				return fmt.Errorf("truncate partial download: %w", fsutil.StripPath(err))
			}
		}
		total = max(resp.ContentLength, 0)
	case http.StatusPartialContent:
		start, length, ok := parseContentRange(resp.Header.Get("Content-Range"))
		sizeChanged := d.info.Total > 0 && length > 0 && length != d.info.Total
		if !ok || start != d.offset || sizeChanged {
			return d.startOver(file)
		}
		d.resumed = true
		total = length
	case http.StatusRequestedRangeNotSatisfiable:
		return d.startOver(file)
	default:
		return &download.StatusError{Code: resp.StatusCode}
	}
	if limit := d.fetch.limit(d.name); total > limit {
		return errTooLarge(limit)
	}
	if total > 0 {
		if err := d.fetch.reserve(ctx, total); err != nil {
			return err
		}
	}
	d.info.Total = total
	d.info.Validator = validator(resp.Header)
	return fsutil.StripPath(writeJSON(filepath.Dir(d.path), filepath.Base(d.path)+".json", d.info, d.fetch.library.GID))
}

// startOver discards the data downloaded so far and returns errRangeMismatch, so that the next attempt
// requests the whole file.
func (d *fileDownload) startOver(file *os.File) error {
	if err := d.restart(file); err != nil {
		return fmt.Errorf("truncate partial download: %w", fsutil.StripPath(err))
	}
	return errRangeMismatch
}

// validator returns the If-Range value for a response. Weak ETags do not guarantee identical bytes.
func validator(h http.Header) string {
	if tag := h.Get("ETag"); strings.HasPrefix(tag, `"`) {
		return tag
	}
	return h.Get("Last-Modified")
}

// parseContentRange parses "bytes start-end/total". It returns a total of 0 for "*".
func parseContentRange(v string) (start, total int64, ok bool) {
	var end int64
	var length string
	_, err := fmt.Sscanf(v, "bytes %d-%d/%s", &start, &end, &length)
	if err != nil || start < 0 || end < start {
		return 0, 0, false
	}
	if length == "*" {
		return start, 0, true
	}
	total, err = strconv.ParseInt(length, 10, 64)
	return start, total, err == nil && total > end
}

// reason describes a download error without its URL.
func reason(err error) string {
	var status *download.StatusError
	switch {
	case errors.As(err, &status):
		return status.Error()
	case errors.Is(err, errRangeMismatch):
		return errRangeMismatch.Error()
	}
	return outbound.Reason(context.Background(), err)
}
