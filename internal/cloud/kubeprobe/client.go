package kubeprobe

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// maxResponse limits the size of an object or a list.
const maxResponse = 64 << 20

// Client sends requests to one Kubernetes API endpoint. It never retries.
type Client struct {
	endpoint string
	http     *http.Client
}

// NewClient returns a client for t. The caller must close it.
func NewClient(t Target) (*Client, error) {
	c, err := t.client()
	if err != nil {
		return nil, err
	}
	return &Client{strings.TrimSuffix(t.Endpoint, "/"), c}, nil
}

// Close closes the client's connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// StatusError is a request that the API server refused.
type StatusError struct{ metav1.Status }

func (e *StatusError) Error() string {
	return fmt.Sprintf("%s (status %d)", cmp.Or(e.Message, http.StatusText(int(e.Code))), e.Code)
}

// Code returns the HTTP status of a refused request, or 0 for any other error.
func Code(err error) int {
	if e, ok := errors.AsType[*StatusError](err); ok {
		return int(e.Code)
	}
	return 0
}

func ignoreNotFound(err error) error {
	if Code(err) == http.StatusNotFound {
		return nil
	}
	return err
}

func (c *Client) get(ctx context.Context, path string, out any) error {
	return c.do(ctx, http.MethodGet, path, "", nil, out)
}

// do sends in as JSON and decodes the response into out. Either may be nil.
func (c *Client) do(ctx context.Context, method, path, contentType string, in, out any) (err error) {
	response, err := c.Open(ctx, method, path, contentType, in)
	if err != nil {
		return err
	}
	defer func() { _ = response.Close() }()
	body, err := io.ReadAll(io.LimitReader(response, maxResponse))
	if err != nil {
		return fmt.Errorf("read response from %s: %w", path, err)
	}
	if out == nil {
		return nil
	}
	if err := json.Unmarshal(body, out); err != nil {
		return fmt.Errorf("decode response from %s: %w", path, err)
	}
	return nil
}
