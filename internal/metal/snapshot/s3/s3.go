// Package s3 performs S3 multipart uploads through presigned URLs.
package s3

import (
	"bytes"
	"cmp"
	"context"
	"crypto/md5"
	"encoding/base64"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"time"

	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/metal/outbound"
)

// S3 error codes that callers handle.
const (
	NoSuchUpload = "NoSuchUpload"
	InvalidPart  = "InvalidPart"
)

// Error is a failed request. Its text never includes the URL.
type Error struct {
	// Status is the HTTP status, or 0 if there was no response. Code is the S3 error code, if any.
	Status int
	Code   string
	text   string
}

func (e *Error) Error() string { return e.text }

// Permanent reports whether retrying the request cannot help.
func (e *Error) Permanent() bool {
	if e.Status == 0 || download.RetryableStatus(e.Status) {
		return false
	}
	// A part that was corrupted in transit is worth retrying, like a server error.
	return e.Code != "BadDigest" && e.Code != "IncompleteBody" && e.Code != "RequestTimeout"
}

// Part identifies an uploaded part.
type Part struct {
	Number int `xml:"PartNumber"`
	ETag   string
}

// Client uploads parts. The zero value is ready to use.
type Client struct {
	// StallTimeout is how long a request may go without progress (default 1 min).
	StallTimeout time.Duration
	// Server is the server that the host has joined, if any.
	Server outbound.Origin
}

// PutPart uploads n bytes of body, starting at offset, and returns the part's ETag.
func (c Client) PutPart(ctx context.Context, target string, body io.ReaderAt, offset, n int64) (etag string, err error) {
	sum := md5.New() // for Content-MD5
	if _, err := io.Copy(sum, io.NewSectionReader(body, offset, n)); err != nil {
		return "", fmt.Errorf("checksum part: %w", err)
	}
	// Expect lets the server reject the request before the body is sent.
	header := http.Header{"Content-Md5": {base64.StdEncoding.EncodeToString(sum.Sum(nil))}, "Expect": {"100-continue"}}
	resp, _, err := c.do(ctx, http.MethodPut, target, header, c.stallTimeout(), n, func() io.Reader { return io.NewSectionReader(body, offset, n) })
	if err != nil {
		return "", err
	}
	etag = resp.Get("ETag")
	if etag == "" {
		return "", &Error{Status: http.StatusBadGateway, text: "response has no ETag header"}
	}
	return etag, nil
}

// Complete assembles the parts into an object.
func (c Client) Complete(ctx context.Context, target string, parts []Part) error {
	list := struct {
		XMLName xml.Name `xml:"http://s3.amazonaws.com/doc/2006-03-01/ CompleteMultipartUpload"`
		Part    []Part
	}{Part: parts}
	body, err := xml.Marshal(list)
	if err != nil {
		return fmt.Errorf("encode part list: %w", err)
	}
	header := http.Header{"Content-Type": {"application/xml"}}
	// Assembling many parts can be slow.
	_, response, err := c.do(ctx, http.MethodPost, target, header, 10*c.stallTimeout(), int64(len(body)), func() io.Reader { return bytes.NewReader(body) })
	if err != nil {
		return err
	}
	// S3 can report an error in the body of a 200 response.
	switch name, code := parseResponse(response); name {
	case "CompleteMultipartUploadResult":
		return nil
	case "Error":
		return &Error{Status: http.StatusInternalServerError, Code: code, text: "the server failed to complete the upload" + codeSuffix(code)}
	}
	return &Error{Status: http.StatusBadGateway, text: "unexpected response to CompleteMultipartUpload"}
}

func (c Client) do(
	ctx context.Context, method, target string, header http.Header, stallTimeout time.Duration, n int64, body func() io.Reader,
) (http.Header, []byte, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(stallTimeout, func() { cancel(outbound.ErrStalled) })
	defer watchdog.Stop()
	watched := func() io.ReadCloser { return io.NopCloser(&watchedReader{body(), watchdog, stallTimeout}) }

	req, err := http.NewRequestWithContext(ctx, method, target, watched())
	if err != nil {
		return nil, nil, &Error{Status: http.StatusBadRequest, text: "invalid URL"}
	}
	req.GetBody = func() (io.ReadCloser, error) { return watched(), nil }
	req.ContentLength = n
	req.Header = header
	req.Header.Set("User-Agent", "freehold-metald")
	resp, err := c.newHTTPClient(stallTimeout).Do(req)
	if download.IsPermanent(err) {
		return nil, nil, &Error{Status: http.StatusForbidden, text: outbound.Reason(ctx, err)}
	}
	if err != nil {
		return nil, nil, &Error{text: outbound.Reason(ctx, err)}
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(io.LimitReader(resp.Body, 64<<10))
	switch {
	case resp.StatusCode >= 300 && resp.StatusCode < 400:
		return nil, nil, &Error{Status: http.StatusForbidden, text: "redirects to another server are not followed"}
	case resp.StatusCode >= 300:
		_, code := parseResponse(response)
		return nil, nil, &Error{Status: resp.StatusCode, Code: code,
			text: fmt.Sprintf("server returned %d %s%s", resp.StatusCode, http.StatusText(resp.StatusCode), codeSuffix(code))}
	case err != nil:
		return nil, nil, &Error{text: outbound.Reason(ctx, err)}
	}
	return resp.Header, response, nil
}

func (c Client) stallTimeout() time.Duration { return cmp.Or(c.StallTimeout, time.Minute) }

// newHTTPClient returns a client for one request. It follows only same-origin redirects, so that
// disk contents cannot be diverted to another server.
func (c Client) newHTTPClient(timeout time.Duration) *http.Client {
	transport := outbound.UploadTransport(timeout)
	transport.DisableKeepAlives = true // parts are large, so connection reuse gains little
	transport.ExpectContinueTimeout = time.Second
	return &http.Client{Transport: c.Server.Wrap(transport), CheckRedirect: func(req *http.Request, via []*http.Request) error {
		req.Header.Del("Referer")
		if !sameOrigin(req.URL, via[0].URL) || len(via) >= 5 {
			return http.ErrUseLastResponse
		}
		return nil
	}}
}

func sameOrigin(a, b *url.URL) bool { return a.Scheme == b.Scheme && a.Host == b.Host }

type watchedReader struct {
	io.Reader
	watchdog     *time.Timer
	stallTimeout time.Duration
}

func (r *watchedReader) Read(p []byte) (int, error) {
	r.watchdog.Reset(r.stallTimeout)
	return r.Reader.Read(p)
}

var codePattern = regexp.MustCompile(`^[A-Za-z]{1,64}$`)

// parseResponse returns the root element name and the error code of an XML response.
func parseResponse(response []byte) (name, code string) {
	var e struct {
		XMLName xml.Name
		Code    string
	}
	if err := xml.Unmarshal(response, &e); err != nil {
		return "", ""
	}
	if !codePattern.MatchString(e.Code) {
		e.Code = ""
	}
	return e.XMLName.Local, e.Code
}

func codeSuffix(code string) string {
	if code == "" {
		return ""
	}
	return " (" + code + ")"
}
