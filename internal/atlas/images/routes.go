package images

import (
	"bytes"
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"time"

	"github.com/danielgtaylor/huma/v2"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// handler returns an error only if it has not started its response.
type handler func(http.ResponseWriter, *http.Request) error

// Register adds the routes for the catalog and for the files of images, and the signed route of hosts.
func (s *Service) Register(api *rest.API) {
	handle := func(op rest.Operation, h handler) {
		api.Handle(op, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if err := h(w, r); err != nil {
				api.Fail(w, r, err)
			}
		}))
	}
	const filePath = "/api/v1/images/{name}/files/{file}"
	handle(rest.Operation{
		Method: http.MethodPut, Path: filePath, ID: "upload-image-file", Access: rest.Edit,
		Summary: "Upload a file of an image", Tags: []string{"Images"}, Consumes: "application/octet-stream",
		Description: "Stores the rootfs, kernel or initrd of an image, and returns 204. A failed upload stores nothing and can be repeated.",
		MaxBody:     maxBytes(atlasv1.FileRootFS) + 1,
	}, s.uploadFile)
	doc := api.OpenAPI().Paths[filePath].Put
	doc.Parameters[0].Description = "The name of the image."
	doc.Parameters[1].Description = "The file to store: rootfs, kernel or initrd."
	doc.Responses["204"] = &huma.Response{Description: "The file was stored."}

	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/image-catalog", ID: "get-image-catalog", Access: rest.View,
		Summary: "List the images that are available by name", Tags: []string{"Images"},
		Description: "The server downloads each of them from its publisher when the first VM names it.",
	}, listCatalog)
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: "/api/v1/images/{name}/retry", ID: "retry-image", Access: rest.Edit, Status: http.StatusNoContent,
		Summary: "Repeat the failed download of an image", Tags: []string{"Images"},
		Description: "Does nothing unless the download has failed.",
	}, s.retry)

	handle(rest.Operation{
		Method: http.MethodGet, Path: filesPath + "{digest}/{size}", ID: "download-host-file", Access: rest.Public, Hidden: true, Quiet: true,
	}, s.serveFile)
}

type catalogOutput struct{ Body atlasv1.ImageCatalog }

func listCatalog(context.Context, *struct{}) (*catalogOutput, error) {
	var out catalogOutput
	for _, e := range catalog() {
		out.Body.Items = append(out.Body.Items, atlasv1.CatalogImage{Name: e.name, Description: e.description})
	}
	return &out, nil
}

type retryInput struct {
	Name string `path:"name" doc:"The name of the image."`
}

func (s *Service) retry(ctx context.Context, in *retryInput) (*struct{}, error) {
	return &struct{}{}, s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		img, err := ImageDefinition().Get(tx, resource.Ref{Name: in.Name})
		if err != nil {
			return err
		}
		return retryDownload(tx, img)
	})
}

// authenticate verifies the signature of a host's request.
func (s *Service) authenticate(r *http.Request) error {
	ctx, query := r.Context(), r.URL.Query()
	host, err := atlas.Load(ctx, s.cfg.Store, atlas.Hosts, query.Get("host"))
	if err != nil {
		return err
	}
	if host == nil || !hmac.Equal([]byte(query.Get("signature")), []byte(s.signature(host, r.URL.Path))) {
		return rest.Forbidden("the signature is invalid, or its host was removed")
	}
	rest.ChargeTo(ctx, "host:"+host.Name)
	return nil
}

func (s *Service) serveFile(w http.ResponseWriter, r *http.Request) error {
	if err := s.authenticate(r); err != nil {
		return err
	}
	digest := r.PathValue("digest")
	if digest == blankFile().SHA256 {
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(atlas.BlankDisk()))
		return nil
	}
	file, err := s.cfg.Blobs.Get(r.Context(), fileKey(digest))
	if errors.Is(err, blob.ErrNotFound) {
		if err := s.recheck(r.Context(), digest); err != nil {
			return err
		}
		return rest.NotFound("the blob store does not have %s", fileKey(digest))
	}
	if err != nil {
		return fmt.Errorf("open blob %s: %w", fileKey(digest), err)
	}
	defer file.Close()
	w, _ = rest.Bulk(w, r, stallTimeout)
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("ETag", `"`+digest+`"`)
	if seeker, ok := file.(io.ReadSeeker); ok {
		http.ServeContent(w, r, "", time.Time{}, seeker)
		return nil
	}
	w.Header().Set("Content-Length", r.PathValue("size"))
	if r.Method != http.MethodHead {
		_, _ = io.Copy(w, file) // the host sees a body that is too short, and retries
	}
	return nil
}

// recheck queues the images that refer to digest, so that their blobs are checked.
func (s *Service) recheck(ctx context.Context, digest string) error {
	return s.cfg.Store.View(ctx, func(r store.Reader) error {
		found, _, err := atlas.Images.List(r, store.Query{Index: atlas.ByBlob, Value: digest})
		for _, obj := range found {
			s.wake(imageController, obj.Name)
		}
		return err
	})
}

// shortUploadBytes is the size up to which receiving a file only to refuse it takes a few seconds.
const shortUploadBytes = 256 << 20

func (s *Service) uploadFile(w http.ResponseWriter, r *http.Request) error {
	ctx := r.Context()
	name := r.PathValue("name")
	file := r.PathValue("file")
	var img *atlas.Image
	err := s.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		img, err = ImageDefinition().Get(r, resource.Ref{Name: name})
		return err
	})
	switch {
	case err != nil:
		return err
	case sourceOf(&img.Spec, file) == nil:
		return rest.NotFound("the spec of image %q has no file %q", name, resource.Truncate(file))
	case r.ContentLength > maxBytes(file):
		return rest.BadRequest("upload %s: %s", file, errTooLarge(maxBytes(file)))
	}
	if err := s.cfg.Blobs.CheckSpace(max(r.ContentLength, 0)); err != nil {
		// A client that is already sending would lose the response if the connection were closed. Even one
		// that sets Expect may not wait, so rely on that only if it saves a long transfer.
		if r.Header.Get("Expect") == "" || r.ContentLength <= shortUploadBytes {
			_, body := rest.Bulk(w, r, stallTimeout)
			_, _ = io.Copy(io.Discard, body)
		}
		return rest.Unavailable("store %s of image %q: %s", file, name, err)
	}
	w, body := rest.Bulk(w, r, stallTimeout)
	received := &failureReader{Reader: body}
	_, exists := img.Status.Content.Files[file]
	switch err := s.addFile(ctx, img, file, received); {
	case errors.As(received.err, new(*rest.Problem)):
		return received.err
	case errors.Is(received.err, os.ErrDeadlineExceeded):
		return &rest.Problem{Status: http.StatusRequestTimeout, Reason: rest.ReasonBadRequest, Message: fmt.Sprintf("upload %s: %s", file, errStalled)}
	case received.err != nil:
		return rest.BadRequest("upload %s: read the request body: %s", file, received.err)
	case errors.Is(err, store.ErrNotFound):
		return rest.NotFound("image %q was deleted during the upload", name)
	case errors.Is(err, store.ErrConflict) || (exists && isPermanent(err)):
		return rest.Conflict("image %q already has a different %s, which cannot be changed; create another image", name, file)
	case isPermanent(err):
		return rest.BadRequest("upload %s: %s", file, err)
	case err != nil:
		// Closing the connection while the client is sending would lose the response.
		_, _ = io.Copy(io.Discard, body)
		return rest.Unavailable("store %s of image %q: %s", file, name, err)
	}
	s.wake(imageController, name)
	w.WriteHeader(http.StatusNoContent)
	return nil
}

// failureReader records a read error, to distinguish it from an error of the blob store.
type failureReader struct {
	io.Reader
	err error
}

func (r *failureReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		r.err = err
	}
	return n, err
}
