package images

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/kernel/store"
)

// progressInterval is the time between two updates of a download's progress.
const progressInterval = 2 * time.Second

var errStalled = fmt.Errorf("no data for %s", stallTimeout)

func newWebClient() *http.Client {
	transport := download.NewTransport(0) // the watchdog of each download also covers the headers
	transport.DisableKeepAlives = true
	return download.NewClient(transport)
}

// origin says how to download a file.
type origin struct {
	url string
	// open, if set, replaces url.
	open func(context.Context) (io.ReadCloser, error)
	// headerTimeout, if set, replaces stallTimeout until the response starts.
	headerTimeout time.Duration
	// verify, if set, wraps the response's body in a reader that fails if the content is wrong.
	verify func(io.Reader) io.Reader
}

// download stores one file of img, and reports its progress in the status. It returns
// [store.ErrNotFound] if img is deleted meanwhile, and [store.ErrConflict] if a file is uploaded.
func (s *Service) download(ctx context.Context, img *atlas.Image, file string, from origin) (err error) {
	var reporter sync.WaitGroup
	defer reporter.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer func() {
		if err != nil && ctx.Err() != nil {
			err = context.Cause(ctx)
		}
	}()
	body := &watchedBody{watchdog: time.AfterFunc(cmp.Or(from.headerTimeout, stallTimeout), func() { cancel(errStalled) })}
	defer body.watchdog.Stop()
	reporter.Go(func() {
		for tick := time.Tick(progressInterval); ; {
			select {
			case <-ctx.Done():
				return
			case <-tick:
			}
			if err := s.reportProgress(ctx, img, file, body); err != nil {
				cancel(err)
			}
		}
	})

	content, size, err := s.open(ctx, from)
	if err != nil {
		return err
	}
	defer content.Close()
	if size > maxBytes(file) {
		return errTooLarge(maxBytes(file))
	}
	if err := s.cfg.Blobs.CheckSpace(max(size, 0)); err != nil {
		return err
	}
	body.source = content
	if from.verify != nil {
		body.source = from.verify(content)
	}
	body.total.Store(max(size, 0))
	received := &failureReader{Reader: body}
	if err := s.addFile(ctx, img, file, received); err != nil {
		return cmp.Or(received.err, err) // the blob store would report a failed read as its own failure
	}
	return nil
}

// open returns the content of a file and its size, which is -1 if it is unknown.
func (s *Service) open(ctx context.Context, from origin) (io.ReadCloser, int64, error) {
	if from.open != nil {
		content, err := from.open(ctx)
		return content, -1, err
	}
	resp, err := s.get(ctx, from.url)
	if err != nil {
		return nil, 0, err
	}
	return resp.Body, resp.ContentLength, nil
}

// get returns a response with the status 200, or an error that does not contain address.
func (s *Service) get(ctx context.Context, address string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, http.NoBody)
	if err != nil {
		return nil, permanentf("invalid URL")
	}
	req.Header.Set("User-Agent", "freehold")
	resp, err := s.web.Do(req)
	if withURL, ok := errors.AsType[*url.Error](err); ok {
		err = withURL.Err // the URL may contain credentials
	}
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		_ = resp.Body.Close()
		return nil, &download.StatusError{Code: resp.StatusCode}
	}
	return resp, nil
}

func (s *Service) reportProgress(ctx context.Context, img *atlas.Image, file string, body *watchedBody) error {
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		latest, err := task.Current(tx, atlas.Images, img)
		if err != nil {
			return err
		}
		if fileArrived(img, latest) {
			return store.ErrConflict
		}
		p := &atlasv1.Progress{Bytes: body.read.Load(), TotalBytes: body.total.Load()}
		if p.Bytes == 0 {
			return nil // keep the explanation of the previous attempt
		}
		latest.Status.Progress = p
		setState(&latest.Status.Readiness, reasonDownloading, "downloading "+file+percent(p))
		return atlas.Images.Update(tx, latest)
	})
}

func percent(p *atlasv1.Progress) string {
	if p.TotalBytes == 0 {
		return ""
	}
	return fmt.Sprintf(" (%d%%)", 100*p.Bytes/p.TotalBytes)
}

// watchedBody counts what is read, and lets the watchdog fire only if a read blocks.
type watchedBody struct {
	source      io.Reader
	watchdog    *time.Timer
	read, total atomic.Int64
}

func (b *watchedBody) Read(p []byte) (int, error) {
	b.watchdog.Reset(stallTimeout)
	defer b.watchdog.Stop()
	n, err := b.source.Read(p)
	b.read.Add(int64(n))
	return n, err
}
