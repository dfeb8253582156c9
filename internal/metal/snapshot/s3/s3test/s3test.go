// Package s3test runs an S3-compatible server for tests: versitygw on a folder.
package s3test

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	access = "freehold"
	secret = "freehold-secret"
	region = "us-east-1"
	bucket = "snapshots"
)

// Server has one bucket.
type Server struct {
	// URL of the server, without a slash at its end.
	URL string

	t testing.TB
}

// New starts a server, which ends with the test. FREEHOLD_VERSITYGW is the program.
func New(t testing.TB) *Server {
	t.Helper()
	program := os.Getenv("FREEHOLD_VERSITYGW")
	if program == "" {
		t.Fatal("FREEHOLD_VERSITYGW is not set: run this by make test-integration, or with FREEHOLD_VERSITYGW=$(tools/need.sh versitygw)")
	}
	dir := t.TempDir()
	data, meta := filepath.Join(dir, "data"), filepath.Join(dir, "meta")
	for _, d := range []string{data, meta} {
		if err := os.Mkdir(d, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	cmd := exec.CommandContext(context.Background(), program, "--port", "127.0.0.1:0", "--quiet", "posix", "--sidecar", meta, data)
	cmd.Dir = dir
	cmd.Env = []string{"ROOT_ACCESS_KEY=" + access, "ROOT_SECRET_KEY=" + secret, "HOME=" + dir}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	port := wait.Until(t, "versitygw listens on a port", func() (int, bool) {
		port := listening(cmd.Process.Pid)
		return port, port != 0
	})
	s := &Server{t: t, URL: "http://127.0.0.1:" + strconv.Itoa(port)}
	s.do(http.MethodPut, "/"+bucket, nil)
	return s
}

// listening answers the TCP port that a process listens on, or 0: it was told to take any.
func listening(pid int) int {
	folder := fmt.Sprintf("/proc/%d/fd", pid)
	fds, err := os.ReadDir(folder)
	if err != nil {
		return 0
	}
	sockets := map[string]bool{}
	for _, fd := range fds {
		if to, err := os.Readlink(filepath.Join(folder, fd.Name())); err == nil && strings.HasPrefix(to, "socket:[") {
			sockets[strings.Trim(to, "socket:[]")] = true
		}
	}
	table, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/tcp", pid))
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(table)) {
		f := strings.Fields(line)
		if len(f) < 10 || f[3] != "0A" || !sockets[f[9]] { // 0A: it listens
			continue
		}
		_, port, _ := strings.Cut(f[1], ":")
		n, err := strconv.ParseUint(port, 16, 16)
		if err == nil {
			return int(n)
		}
	}
	return 0
}

// Begin begins a multipart upload of the object, and answers signed URLs for it. They lead to base instead of the server
// itself where base is given, and hold until the time is over.
func (s *Server) Begin(object, base string, partBytes int64, parts int, valid time.Duration) snapshot.ArtifactUpload {
	s.t.Helper()
	var begun struct {
		UploadID string `xml:"UploadId"`
	}
	if err := xml.Unmarshal(s.do(http.MethodPost, "/"+bucket+"/"+object, url.Values{"uploads": {""}}), &begun); err != nil || begun.UploadID == "" {
		s.t.Fatalf("no upload was begun: %v", err)
	}
	return s.Sign(object, begun.UploadID, base, partBytes, parts, valid)
}

// Sign answers signed URLs for an upload that was begun.
func (s *Server) Sign(object, uploadID, base string, partBytes int64, parts int, valid time.Duration) snapshot.ArtifactUpload {
	return s.sign(object, uploadID, base, partBytes, parts, time.Now(), valid)
}

// Expired answers signed URLs that held until an hour ago.
func (s *Server) Expired(object, uploadID string, partBytes int64, parts int) snapshot.ArtifactUpload {
	return s.sign(object, uploadID, "", partBytes, parts, time.Now().Add(-2*time.Hour), time.Hour)
}

func (s *Server) sign(object, uploadID, base string, partBytes int64, parts int, at time.Time, valid time.Duration) snapshot.ArtifactUpload {
	path := "/" + bucket + "/" + object
	u := snapshot.ArtifactUpload{
		UploadID: uploadID, PartSizeBytes: partBytes,
		CompleteURL: s.signed(http.MethodPost, base, path, url.Values{"uploadId": {uploadID}}, at, valid),
	}
	for n := 1; n <= parts; n++ {
		query := url.Values{"uploadId": {uploadID}, "partNumber": {strconv.Itoa(n)}}
		u.Parts = append(u.Parts, snapshot.PartTarget{Number: n, URL: s.signed(http.MethodPut, base, path, query, at, valid)})
	}
	return u
}

// URLOf is a signed URL to read the object.
func (s *Server) URLOf(object string) string {
	return s.signed(http.MethodGet, "", "/"+bucket+"/"+object, nil, time.Now(), time.Hour)
}

// Object answers the object's bytes.
func (s *Server) Object(object string) []byte {
	s.t.Helper()
	return s.do(http.MethodGet, "/"+bucket+"/"+object, nil)
}

// Abort gives an upload up.
func (s *Server) Abort(object, uploadID string) {
	s.t.Helper()
	s.do(http.MethodDelete, "/"+bucket+"/"+object, url.Values{"uploadId": {uploadID}})
}

func (s *Server) do(method, path string, query url.Values) []byte {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, s.signed(method, "", path, query, time.Now(), time.Hour), http.NoBody)
	if err != nil {
		s.t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		s.t.Fatal(err)
	}
	defer resp.Body.Close()
	var body bytes.Buffer
	if _, err := io.Copy(&body, resp.Body); err != nil {
		s.t.Fatal(err)
	}
	if resp.StatusCode >= 300 {
		s.t.Fatalf("%s %s: %s: %s", method, path, resp.Status, &body)
	}
	return body.Bytes()
}

// signed answers a presigned URL, by AWS' signature version 4. The host that is signed is always the server's.
func (s *Server) signed(method, base, path string, query url.Values, at time.Time, valid time.Duration) string {
	day, now := at.UTC().Format("20060102"), at.UTC().Format("20060102T150405Z")
	scope := day + "/" + region + "/s3/aws4_request"
	q := url.Values{
		"X-Amz-Algorithm": {"AWS4-HMAC-SHA256"}, "X-Amz-Credential": {access + "/" + scope}, "X-Amz-Date": {now},
		"X-Amz-Expires": {strconv.Itoa(int(valid.Seconds()))}, "X-Amz-SignedHeaders": {"host"},
	}
	for k, v := range query {
		q[k] = v
	}
	host := strings.TrimPrefix(s.URL, "http://")
	encoded := strings.ReplaceAll(q.Encode(), "+", "%20")
	canonical := strings.Join([]string{method, path, encoded, "host:" + host + "\n", "host", "UNSIGNED-PAYLOAD"}, "\n")
	digest := sha256.Sum256([]byte(canonical))
	key := []byte("AWS4" + secret)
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
