package source

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"oras.land/oras-go/v2/content"
	"oras.land/oras-go/v2/registry/remote"
	"oras.land/oras-go/v2/registry/remote/auth"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/download"
)

const (
	maxDownloadBytes    = 32 << 20
	maxOCIManifestBytes = 256 << 10
	downloadTimeout     = time.Minute
	chartMediaType      = "application/vnd.cncf.helm.chart.content.v1.tar+gzip"
)

var errTooLarge = fmt.Errorf("the file exceeds %d MiB", maxDownloadBytes>>20)

// pull returns the archive of a chart.
func (l *Loader) pull(ctx context.Context, a cloudv1.Addon) ([]byte, error) {
	base := strings.TrimSuffix(a.Chart.Repository, "/") + "/"
	if registry, ok := strings.CutPrefix(base, "oci://"); ok {
		return l.pullOCI(ctx, registry, a)
	}
	index, err := l.get(ctx, base+"index.yaml", "")
	if err != nil {
		return nil, fmt.Errorf("index.yaml: %w", err)
	}
	entry, err := l.run(ctx, Job{Format: FormatIndex, Content: index, Addon: a})
	if err != nil {
		return nil, fmt.Errorf("index.yaml: %w", err)
	}
	location, err := url.Parse(base)
	if err == nil {
		location, err = location.Parse(entry.URL)
	}
	if err != nil {
		return nil, errors.New("index.yaml has an invalid URL for it")
	}
	if location.Scheme == "oci" {
		return nil, fmt.Errorf("it has moved to %s; set chart.repository to that registry", location.Redacted())
	}
	return l.get(ctx, location.String(), cmp.Or(a.SHA256, entry.SHA256))
}

func (l *Loader) pullOCI(ctx context.Context, registry string, a cloudv1.Addon) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, downloadTimeout)
	defer cancel()
	repository, err := remote.NewRepository(registry + a.Chart.Name)
	if err != nil {
		return nil, fmt.Errorf("parse the reference: %w", err)
	}
	repository.Client = &auth.Client{Client: l.HTTP, Cache: auth.NewCache()}
	// A tag cannot contain a plus sign, so Helm pushes it as an underscore.
	_, body, err := repository.FetchReference(ctx, strings.ReplaceAll(a.Chart.Version, "+", "_"))
	if err != nil {
		return nil, fmt.Errorf("fetch the manifest: %w", err)
	}
	defer body.Close()
	var manifest ocispec.Manifest
	if err := json.NewDecoder(io.LimitReader(body, maxOCIManifestBytes)).Decode(&manifest); err != nil {
		return nil, fmt.Errorf("decode the manifest: %w", err)
	}
	for _, layer := range manifest.Layers {
		if layer.MediaType != chartMediaType || layer.Digest.Validate() != nil {
			continue
		}
		if layer.Size > maxDownloadBytes {
			return nil, errTooLarge
		}
		archive, err := content.FetchAll(ctx, repository, layer)
		if err != nil {
			return nil, fmt.Errorf("fetch the archive: %w", err)
		}
		return archive, verify(archive, a.SHA256)
	}
	return nil, errors.New("it is not a Helm chart")
}

// get downloads a file and checks its digest, unless that is empty.
func (l *Loader) get(ctx context.Context, location, digest string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, downloadTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, location, nil)
	if err != nil {
		return nil, fmt.Errorf("build the request: %w", err)
	}
	resp, err := l.HTTP.Do(req)
	if err != nil {
		return nil, errors.Unwrap(err) // The wrapper has the URL, which may be signed after a redirect.
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, &download.StatusError{Code: resp.StatusCode}
	}
	data, err := io.ReadAll(io.LimitReader(resp.Body, maxDownloadBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read the response: %w", err)
	}
	if len(data) > maxDownloadBytes {
		return nil, errTooLarge
	}
	return data, verify(data, digest)
}

func verify(data []byte, want string) error {
	if got := fmt.Sprintf("%x", sha256.Sum256(data)); want != "" && got != want {
		return fmt.Errorf("the SHA-256 digest is %s, not %.64s", got, want)
	}
	return nil
}
