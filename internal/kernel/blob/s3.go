package blob

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
	"syscall"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// partSize is the memory that an upload uses. With S3's 10,000 parts it limits a blob to 156 GiB.
const partSize = 16 << 20

// S3Config locates a bucket.
type S3Config struct {
	// URL has the form https://HOST/BUCKET[/PREFIX].
	URL string
	// Region is looked up if it is empty.
	Region               string
	AccessKey, SecretKey string
}

// S3 is a [Store] in an S3 bucket.
type S3 struct {
	client         *minio.Client
	bucket, prefix string
}

// NewS3 returns a store in an existing bucket. It does not contact the service.
func NewS3(c S3Config) (*S3, error) {
	u, err := url.Parse(c.URL)
	if err != nil || !isBucketURL(u) {
		return nil, errors.New("the URL must have the form https://HOST/BUCKET[/PREFIX]")
	}
	s := &S3{}
	s.bucket, s.prefix, _ = strings.Cut(strings.Trim(u.Path, "/"), "/")
	s.client, err = minio.New(u.Host, &minio.Options{
		Creds: credentials.NewStaticV4(c.AccessKey, c.SecretKey, ""), Secure: u.Scheme == "https", Region: c.Region, MaxRetries: 3,
	})
	return s, err
}

func isBucketURL(u *url.URL) bool {
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	hasBucket := checkKey(strings.Trim(u.Path, "/")) == nil
	hasExtras := u.User != nil || u.RawQuery != ""
	return isHTTP && u.Host != "" && hasBucket && !hasExtras
}

func (s *S3) object(key string) (string, error) { return path.Join(s.prefix, key), checkKey(key) }

// Put implements [Store].
func (s *S3) Put(ctx context.Context, key string, r io.Reader) error {
	name, err := s.object(key)
	if err != nil {
		return err
	}
	if data, ok := r.(*bytes.Reader); ok && data.Size() < partSize && data.Size() == int64(data.Len()) {
		// This takes one request instead of four, and no buffer. The signature covers the MD5 sum.
		_, err = s.client.PutObject(ctx, s.bucket, name, data, data.Size(), minio.PutObjectOptions{SendContentMd5: true, DisableContentSha256: true})
		return s.wrap("upload", key, err)
	}
	if err := s.client.RemoveIncompleteUpload(ctx, s.bucket, name); err != nil {
		return s.wrap("abort earlier uploads of", key, err)
	}
	const unknownSize = -1
	_, err = s.client.PutObject(ctx, s.bucket, name, strictReader{r}, unknownSize, minio.PutObjectOptions{PartSize: partSize, SendContentMd5: true})
	return s.wrap("upload", key, err)
}

// CheckSpace implements [Store]. A bucket does not report its free space.
func (s *S3) CheckSpace(int64) error { return nil }

// strictReader replaces io.ErrUnexpectedEOF with an error that does not wrap it. Otherwise the S3
// client would take it for the end of the last part, and store a truncated blob.
type strictReader struct{ io.Reader }

func (r strictReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = fmt.Errorf("read: %s", err.Error())
	}
	return n, err
}

// Get implements [Store].
func (s *S3) Get(ctx context.Context, key string) (io.ReadCloser, error) {
	name, err := s.object(key)
	if err != nil {
		return nil, err
	}
	body, _, _, err := minio.Core{Client: s.client}.GetObject(ctx, s.bucket, name, minio.GetObjectOptions{})
	if minio.ToErrorResponse(err).Code == minio.NoSuchKey {
		return nil, fmt.Errorf("%w: %s", ErrNotFound, key)
	}
	return body, s.wrap("download", key, err)
}

// Move implements [Store]. The service copies the data.
func (s *S3) Move(ctx context.Context, from, to string) error {
	source, errFrom := s.object(from)
	target, errTo := s.object(to)
	if err := errors.Join(errFrom, errTo); err != nil {
		return err
	}
	if err := s.client.RemoveIncompleteUpload(ctx, s.bucket, target); err != nil {
		return s.wrap("abort earlier uploads of", to, err)
	}
	if err := s.copy(ctx, source, target); err != nil {
		return s.wrap("copy", from, err)
	}
	return s.Delete(ctx, from)
}

// copy copies a small object with one request, so that a process that was paused cannot complete the
// copy long after the source was deleted.
func (s *S3) copy(ctx context.Context, source, target string) error {
	info, err := s.client.StatObject(ctx, s.bucket, source, minio.StatObjectOptions{})
	if err != nil {
		return err
	}
	from := minio.CopySrcOptions{Bucket: s.bucket, Object: source}
	to := minio.CopyDestOptions{Bucket: s.bucket, Object: target}
	if info.Size < partSize {
		_, err = s.client.CopyObject(ctx, to, from)
	} else {
		_, err = s.client.ComposeObject(ctx, to, from)
	}
	return err
}

// Delete implements [Store].
func (s *S3) Delete(ctx context.Context, key string) error {
	name, err := s.object(key)
	if err != nil {
		return err
	}
	if err = s.client.RemoveIncompleteUpload(ctx, s.bucket, name); err == nil {
		err = s.client.RemoveObject(ctx, s.bucket, name, minio.RemoveObjectOptions{})
	}
	return s.wrap("delete", key, err)
}

// List implements [Store].
func (s *S3) List(ctx context.Context, dir string) (keys []string, err error) {
	name, err := s.object(dir)
	if err != nil {
		return nil, err
	}
	for o := range s.client.ListObjectsIter(ctx, s.bucket, minio.ListObjectsOptions{Prefix: name + "/"}) {
		if o.Err != nil {
			return nil, s.wrap("list", dir, o.Err)
		}
		if !strings.HasSuffix(o.Key, "/") {
			keys = append(keys, dir+"/"+path.Base(o.Key))
		}
	}
	slices.Sort(keys)
	return keys, ctx.Err()
}

// Scan implements [Store].
func (s *S3) Scan(ctx context.Context, dir string, visit func(string, Kind)) error {
	name, err := s.object(dir)
	if err != nil {
		return err
	}
	prefix := name + "/"
	found := func(key string, kind Kind) {
		element, _, nested := strings.Cut(strings.TrimPrefix(key, prefix), "/")
		if nested {
			kind = Directory
		}
		if element != "" {
			visit(element, kind)
		}
	}
	for o := range s.client.ListObjectsIter(ctx, s.bucket, minio.ListObjectsOptions{Prefix: prefix}) {
		if o.Err != nil {
			return s.wrap("list", dir, o.Err)
		}
		found(o.Key, Complete)
	}
	// The channel must be drained, or its goroutine would leak.
	for upload := range s.client.ListIncompleteUploads(ctx, s.bucket, prefix, true) {
		if upload.Err != nil {
			err = upload.Err
			continue
		}
		found(upload.Key, Partial)
	}
	return errors.Join(s.wrap("list uploads in", dir, err), ctx.Err())
}

func (s *S3) wrap(op, key string, err error) error {
	if err == nil {
		return nil
	}
	response := minio.ToErrorResponse(err)
	if response.StatusCode == http.StatusInsufficientStorage || strings.HasSuffix(response.Code, "QuotaExceeded") {
		err = fmt.Errorf("%w: %w", syscall.ENOSPC, err)
	}
	return fmt.Errorf("S3 bucket %s: %s %s: %w", s.bucket, op, key, err)
}
