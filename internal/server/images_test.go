package server_test

import (
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestImageURLsAreRedactedAndUploadsAudited(t *testing.T) {
	s, ctx := servertest.New(t), t.Context()
	hash, err := bcrypt.GenerateFromPassword([]byte(servertest.Password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	user := &identityv1.User{Metadata: meta.Metadata{Name: "viewer"}, Spec: identityv1.UserSpec{Role: "view", PasswordHash: string(hash)}}
	if _, err := client.Users(s.Admin).Create(ctx, user); err != nil {
		t.Fatal(err)
	}
	viewer := s.Login(t, "viewer", servertest.Password)
	url := s.URL + "/missing?token=hunter2"
	image := &atlasv1.Image{Metadata: meta.Metadata{Name: "a"}, Spec: atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{URL: url}}}
	if created, err := client.Images(s.Admin).Create(ctx, image); err != nil || created.Spec.RootFS.URL != url {
		t.Fatalf("Create = %+v, %v", created, err)
	}
	await := func(condition string) *atlasv1.Image {
		return wait.Until(t, "the image is "+condition, func() (*atlasv1.Image, bool) {
			got, err := client.Images(viewer).Get(ctx, "a")
			return got, err == nil && atlas.IsTrue(got.Status.Readiness, condition)
		})
	}
	if got := await(meta.ConditionStalled); strings.Contains(got.Spec.RootFS.URL+got.Status.Conditions[0].Message, "hunter2") {
		t.Errorf("the view role sees the token: %+v in %+v", got.Spec.RootFS, got)
	}

	if err := viewer.UploadImageFile(ctx, "a", "rootfs", strings.NewReader("disk"), 4); err == nil {
		t.Error("the view role uploaded a file")
	}
	if err := s.Admin.UploadImageFile(ctx, "a", "rootfs", strings.NewReader("disk"), 4); err != nil {
		t.Fatal(err)
	}
	await(meta.ConditionReady)
	trail := strings.Join(auditTrail(t, s.Admin, client.AuditFilter{}, 1), "\n")
	if strings.Count(trail, "admin upload-image-file") != 1 || strings.Contains(trail, "hunter2") {
		t.Errorf("the audit log is:\n%s", trail)
	}
}
