package server_test

import (
	"net/http"
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/publishers/publisherstest"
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

	disk := strings.Repeat("\x90", 510) + "\x55\xaa"
	if err := viewer.UploadImageFile(ctx, "a", "rootfs", strings.NewReader(disk), 512); err == nil {
		t.Error("the view role uploaded a file")
	}
	if err := s.Admin.UploadImageFile(ctx, "a", "rootfs", strings.NewReader(disk), 512); err != nil {
		t.Fatal(err)
	}
	await(meta.ConditionReady)
	trail := strings.Join(auditTrail(t, s.Admin, client.AuditFilter{}, 1), "\n")
	if strings.Count(trail, "admin upload-image-file") != 1 || strings.Contains(trail, "hunter2") {
		t.Errorf("the audit log is:\n%s", trail)
	}
}

func TestExtensionsDetermineBootMedia(t *testing.T) {
	config := servertest.Config(t)
	config.ImageMirror = publisherstest.Mirror(t)
	s, ctx := servertest.Start(t, config), t.Context()
	tenants := client.Tenants(s.Admin)
	if _, err := tenants.Create(ctx, &cloudv1.Tenant{Metadata: meta.Metadata{Name: "prod"}, Spec: cloudv1.TenantSpec{KubernetesVersion: "1.35.0"}}); err != nil {
		t.Fatal(err)
	}
	group := &cloudv1.NodeGroup{
		Metadata: meta.Metadata{Name: "old", Labels: map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}},
		Spec:     cloudv1.NodeGroupSpec{ProviderClass: "atlas", Count: 1, ProviderConfig: []byte(`{"image":"talos-1.11.5"}`)},
	}
	if _, err := client.NodeGroups(s.Admin, "prod").Create(ctx, group); err == nil || !strings.Contains(err.Error(), "omit the image") {
		t.Errorf("creating VMs from an older image: %v", err)
	}
	for name, spec := range map[string]atlasv1.ImageSpec{
		"renamed":          {Catalog: "talos-1.11.5"},
		"downloaded":       {RootFS: &atlasv1.ImageSource{URL: string(config.ImageMirror) + "/v1.11.5/nocloud-amd64.raw.xz"}},
		"my-talos-v1.11.5": {RootFS: &atlasv1.ImageSource{}},
	} {
		if _, err := client.Images(s.Admin).Create(ctx, &atlasv1.Image{Metadata: meta.Metadata{Name: name}, Spec: spec}); err != nil {
			t.Fatal(err)
		}
		group.Spec.ProviderConfig = []byte(`{"image":"` + name + `"}`)
		if _, err := client.NodeGroups(s.Admin, "prod").Create(ctx, group); err == nil || !strings.Contains(err.Error(), "has Talos 1.11.5") {
			t.Errorf("creating VMs from the image %s: %v", name, err)
		}
	}
	for _, step := range []struct{ spec, refusal, iso string }{
		{spec: `"extensions":["zfs","iscsi"]`, refusal: `spec.extensions[1]: Invalid value: "iscsi": Talos 1.12.6 has no extension iscsi; did you mean iscsi-tools?`},
		{spec: `"kernelArgs":["a b"]`, refusal: "spec.kernelArgs[0]"},
		{spec: `"extensions":["zfs"]`, iso: "/v1.12.6/metal-amd64.iso"},
		{spec: `"talosVersion":"1.12.7"`, refusal: "Talos 1.12.7 has no extension zfs"},
		{spec: `"schematic":"` + publishers.PlainSchematic + `"`, refusal: "cannot be combined"},
		{spec: `"extensions":["util-linux-tools","iscsi-tools"]`, iso: "/613e1592"},
		{spec: `"extensions":null`, iso: publishers.PlainSchematic},
	} {
		tenant, err := tenants.Patch(ctx, "prod", []byte(`{"spec":{`+step.spec+`}}`))
		if err != nil && step.refusal != "" && strings.Contains(err.Error(), step.refusal) {
			continue
		}
		if err != nil || step.refusal != "" || !tenant.Status.Customized {
			t.Fatalf("%+v: Patch = %+v, %v", step, tenant, err)
		}
		media, err := s.Admin.BootMedia(ctx, "prod", client.BootMediaOptions{})
		if err != nil || !strings.Contains(media.ISO, step.iso) {
			t.Fatalf("%+v: BootMedia = %+v, %v", step, media, err)
		}
		if resp, err := http.Head(media.ISO); err != nil || resp.StatusCode != http.StatusOK {
			t.Errorf("%+v: the ISO is unavailable: %v, %v", step, resp, err)
		}
	}
}
