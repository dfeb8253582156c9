// Package s3test runs versitygw, an S3-compatible server, for tests.
package s3test

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/xml"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The server's credentials.
const (
	AccessKey = "freehold"
	SecretKey = "freehold-secret"
)

const (
	region = "us-east-1"
	bucket = "snapshots"
)

// Server is an S3 server with one bucket.
type Server struct {
	// URL is the base URL, without a trailing slash.
	URL string

	t testing.TB
}

// New runs the binary named by FREEHOLD_VERSITYGW until the test ends.
func New(t testing.TB) *Server {
	t.Helper()
	return NewIn(t, t.TempDir())
}

// NewIn is like [New], but keeps its files in dir. Each object is a file under dir/data.
func NewIn(t testing.TB, dir string) *Server {
	t.Helper()
	binary := proctest.Tool(t, "versitygw")
	data, meta := filepath.Join(dir, "data"), filepath.Join(dir, "meta")
	for _, d := range []string{data, meta} {
		if err := os.Mkdir(d, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	cmd := exec.CommandContext(context.Background(), binary, "--port", "127.0.0.1:0", "--quiet", "posix", "--sidecar", meta, data)
	cmd.Dir = dir
	cmd.Env = []string{"ROOT_ACCESS_KEY=" + AccessKey, "ROOT_SECRET_KEY=" + SecretKey, "HOME=" + dir}
	gateway := proctest.Start(t, cmd)
	port := wait.Until(t, "versitygw listens on a port", func() (int, bool) {
		port := listenPort(gateway.PID())
		return port, port != 0
	})
	s := &Server{t: t, URL: "http://127.0.0.1:" + strconv.Itoa(port)}
	s.do(http.MethodPut, "/"+bucket, nil)
	return s
}

// BucketURL returns the URL of the bucket.
func (s *Server) BucketURL() string { return s.URL + "/" + bucket }

// listenPort returns the TCP port that a process listens on, or 0.
func listenPort(pid int) int {
	dir := fmt.Sprintf("/proc/%d/fd", pid)
	fds, err := os.ReadDir(dir)
	if err != nil {
		return 0
	}
	sockets := map[string]bool{}
	for _, fd := range fds {
		if to, err := os.Readlink(filepath.Join(dir, fd.Name())); err == nil && strings.HasPrefix(to, "socket:[") {
			sockets[strings.Trim(to, "socket:[]")] = true
		}
	}
	table, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/tcp", pid))
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(table)) {
		f := strings.Fields(line)
		if len(f) < 10 {
			continue
		}
		localAddress, state, inode := f[1], f[3], f[9]
		if state != "0A" || !sockets[inode] { // 0A is TCP_LISTEN
			continue
		}
		_, port, _ := strings.Cut(localAddress, ":")
		n, err := strconv.ParseUint(port, 16, 16)
		if err == nil {
			return int(n)
		}
	}
	return 0
}

// Begin creates a multipart upload and returns its presigned URLs. If base is not empty, the URLs
// point to that proxy instead of the server.
func (s *Server) Begin(object, base string, partBytes int64, parts int, valid time.Duration) metalv1.ArtifactUpload {
	s.t.Helper()
	var begun struct {
		UploadID string `xml:"UploadId"`
	}
	body := s.do(http.MethodPost, "/"+bucket+"/"+object, url.Values{"uploads": {""}})
	if err := xml.Unmarshal(body, &begun); err != nil || begun.UploadID == "" {
		s.t.Fatalf("create multipart upload: %v", err)
	}
	return s.sign(object, begun.UploadID, base, partBytes, parts, time.Now(), valid)
}

// Expired returns presigned URLs that expired an hour ago.
func (s *Server) Expired(object, uploadID string, partBytes int64, parts int) metalv1.ArtifactUpload {
	return s.sign(object, uploadID, "", partBytes, parts, time.Now().Add(-2*time.Hour), time.Hour)
}

func (s *Server) sign(object, uploadID, base string, partBytes int64, parts int, at time.Time, valid time.Duration) metalv1.ArtifactUpload {
	path := "/" + bucket + "/" + object
	u := metalv1.ArtifactUpload{
		UploadID: uploadID, PartSizeBytes: partBytes,
		CompleteURL: s.presign(http.MethodPost, base, path, url.Values{"uploadId": {uploadID}}, at, valid),
	}
	for n := 1; n <= parts; n++ {
		query := url.Values{"uploadId": {uploadID}, "partNumber": {strconv.Itoa(n)}}
		u.Parts = append(u.Parts, metalv1.PartTarget{Number: n, URL: s.presign(http.MethodPut, base, path, query, at, valid)})
	}
	return u
}

// URLOf returns a presigned URL that downloads the object.
func (s *Server) URLOf(object string) string {
	return s.presign(http.MethodGet, "", "/"+bucket+"/"+object, nil, time.Now(), time.Hour)
}

// Object returns the object's contents.
func (s *Server) Object(object string) []byte {
	s.t.Helper()
	return s.do(http.MethodGet, "/"+bucket+"/"+object, nil)
}

// Abort aborts a multipart upload.
func (s *Server) Abort(object, uploadID string) {
	s.t.Helper()
	s.do(http.MethodDelete, "/"+bucket+"/"+object, url.Values{"uploadId": {uploadID}})
}

func (s *Server) do(method, path string, query url.Values) []byte {
	s.t.Helper()
	resp := apitest.Client{T: s.t}.Do(method, s.presign(method, "", path, query, time.Now(), time.Hour), nil)
	if resp.Status >= http.StatusMultipleChoices {
		s.t.Fatalf("%s %s: status %d: %s", method, path, resp.Status, resp.Body)
	}
	return resp.Body
}

// presign returns a URL signed with AWS Signature Version 4. The signed host is the server's, even
// if base is set.
func (s *Server) presign(method, base, path string, query url.Values, at time.Time, valid time.Duration) string {
	day := at.UTC().Format("20060102")
	now := at.UTC().Format("20060102T150405Z")
	scope := day + "/" + region + "/s3/aws4_request"
	q := url.Values{
		"X-Amz-Algorithm": {"AWS4-HMAC-SHA256"}, "X-Amz-Credential": {AccessKey + "/" + scope}, "X-Amz-Date": {now},
		"X-Amz-Expires": {strconv.Itoa(int(valid.Seconds()))}, "X-Amz-SignedHeaders": {"host"},
	}
	maps.Copy(q, query)
	host := strings.TrimPrefix(s.URL, "http://")
	encoded := strings.ReplaceAll(q.Encode(), "+", "%20")
	canonical := strings.Join([]string{method, path, encoded, "host:" + host + "\n", "host", "UNSIGNED-PAYLOAD"}, "\n")
	digest := sha256.Sum256([]byte(canonical))
	key := []byte("AWS4" + SecretKey)
	for _, part := range []string{day, region, "s3", "aws4_request"} {
		key = mac(key, part)
	}
	signature := mac(key, strings.Join([]string{"AWS4-HMAC-SHA256", now, scope, hex.EncodeToString(digest[:])}, "\n"))
	if base == "" {
		base = s.URL
	}
	return base + path + "?" + encoded + "&X-Amz-Signature=" + hex.EncodeToString(signature)
}

func mac(key []byte, text string) []byte {
	h := hmac.New(sha256.New, key)
	h.Write([]byte(text))
	return h.Sum(nil)
}
