package client

import (
	"context"
	"io"
	"net/http"
	"net/url"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// ImageCatalog returns the images that the server downloads when a VM names them.
func (c *Client) ImageCatalog(ctx context.Context) ([]atlasv1.CatalogImage, error) {
	return fetchItems[atlasv1.CatalogImage](ctx, c, api+"/image-catalog", nil)
}

// RetryImage repeats the download of an image if it has failed.
func (c *Client) RetryImage(ctx context.Context, image string) error {
	return c.do(ctx, request{Method: http.MethodPost, Path: api + "/images/" + url.PathEscape(image) + "/retry"}, nil)
}

// UploadImageFile streams one file of an existing image: rootfs, kernel or initrd. size is the length
// of r, or -1 if it is unknown. It returns once the server has stored the file. It has no timeout and
// does not retry; a failed upload stores nothing and can be repeated.
func (c *Client) UploadImageFile(ctx context.Context, image, file string, r io.Reader, size int64) error {
	return c.upload(ctx, "/api/v1/images/"+url.PathEscape(image)+"/files/"+url.PathEscape(file), r, size)
}

func (c *Client) upload(ctx context.Context, path string, r io.Reader, size int64) error {
	body, err := c.http.Open(ctx, request{
		Method: http.MethodPut, Path: path,
		// Expect lets the server reject the request before the file is sent.
		Header: http.Header{"Content-Type": {"application/octet-stream"}, "Expect": {"100-continue"}},
		Stream: r, Size: size,
	})
	if err != nil {
		return err
	}
	return body.Close()
}
