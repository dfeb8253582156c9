package kubeprobe

import (
	"bytes"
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
	var body []byte
	if in != nil {
		if body, err = json.Marshal(in); err != nil {
			return fmt.Errorf("encode request for %s: %w", path, err)
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, c.endpoint+path, bytes.NewReader(body))
	if err != nil {
		return fmt.Errorf("build request for %s: %w", path, err)
	}
	req.Header.Set("Accept", "application/json")
	if in != nil {
		req.Header.Set("Content-Type", contentType)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return fmt.Errorf("cannot reach %s: %s", c.endpoint, explain(err))
	}
	defer func() { _ = resp.Body.Close() }()
	if body, err = io.ReadAll(io.LimitReader(resp.Body, maxResponse)); err != nil {
		return fmt.Errorf("read response from %s: %w", path, err)
	}
	if resp.StatusCode/100 != 2 {
		refused := new(StatusError)
		_ = json.Unmarshal(body, &refused.Status) // A proxy may respond with anything.
		refused.Code = int32(resp.StatusCode)
		return refused
	}
	if out == nil {
		return nil
	}
	if err := json.Unmarshal(body, out); err != nil {
		return fmt.Errorf("decode response from %s: %w", path, err)
	}
	return nil
}
