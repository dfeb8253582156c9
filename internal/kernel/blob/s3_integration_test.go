//go:build integration

package blob

import (
	"testing"

	"github.com/minio/minio-go/v7"

	"freehold.dev/freehold/internal/testkit/s3test"
)

func TestS3(t *testing.T) {
	s, err := NewS3(S3Config{URL: s3test.New(t).BucketURL() + "/some/prefix", AccessKey: s3test.AccessKey, SecretKey: s3test.SecretKey})
	if err != nil {
		t.Fatal(err)
	}
	testStore(t, s, partSize+1<<20)

	name, _ := s.object("d/interrupted")
	if _, err := (minio.Core{Client: s.client}).NewMultipartUpload(t.Context(), s.bucket, name, minio.PutObjectOptions{}); err != nil {
		t.Fatal(err)
	}
	expectScan(t, s, "d", map[string]Kind{"interrupted": Partial})
	if err := s.Delete(t.Context(), "d/interrupted"); err != nil {
		t.Fatal(err)
	}
	for upload := range s.client.ListIncompleteUploads(t.Context(), s.bucket, "", true) {
		t.Errorf("an upload remains: %+v", upload)
	}
}
