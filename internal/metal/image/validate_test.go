package image

import (
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
)

func source(url string) *metalv1.ImageSource {
	return &metalv1.ImageSource{URL: url, SHA256: strings.Repeat("Ab", 32)}
}

func valid() metalv1.ImageSpec {
	return metalv1.ImageSpec{
		Ref: "debian-13@1", Architecture: "amd64", Boot: metalv1.BootKernel,
		RootFS: source("https://images.example/rootfs?sig=secret"), Kernel: source("http://images.example/vmlinuz"),
		Initrd: source("https://images.example/initrd"), Cmdline: "console=ttyS0 quiet",
	}
}

func TestValidate(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(*metalv1.ImageSpec)
		fields []string
	}{
		{"kernel boot", func(*metalv1.ImageSpec) {}, nil},
		{"disk boot", func(s *metalv1.ImageSpec) { s.Boot, s.Kernel, s.Initrd, s.Cmdline = metalv1.BootDisk, nil, nil, "" }, nil},
		{"no ref", func(s *metalv1.ImageSpec) { s.Ref = "" }, []string{"image.ref"}},
		{"a long ref", func(s *metalv1.ImageSpec) { s.Ref = strings.Repeat("a", 129) }, []string{"image.ref"}},
		{"upper case", func(s *metalv1.ImageSpec) { s.Ref = "Debian" }, []string{"image.ref"}},
		{"architecture", func(s *metalv1.ImageSpec) { s.Architecture = "x86_64" }, []string{"image.architecture"}},
		{"firmware with kernel boot", func(s *metalv1.ImageSpec) { s.Firmware = metalv1.FirmwareUEFI }, []string{"image.firmware"}},
		{"unknown firmware", func(s *metalv1.ImageSpec) {
			s.Boot, s.Kernel, s.Initrd, s.Cmdline, s.Firmware = metalv1.BootDisk, nil, nil, "", "efi"
		}, []string{"image.firmware"}},
		{"boot", func(s *metalv1.ImageSpec) { s.Boot = "" }, []string{"image.boot"}},
		{"no disk", func(s *metalv1.ImageSpec) { s.RootFS = nil }, []string{"image.rootfs"}},
		{"no kernel", func(s *metalv1.ImageSpec) { s.Kernel = nil }, []string{"image.kernel"}},
		{"disk boot with kernel", func(s *metalv1.ImageSpec) { s.Boot = metalv1.BootDisk }, []string{"image.kernel", "image.initrd", "image.cmdline"}},
		{"file URL", func(s *metalv1.ImageSpec) { s.RootFS.URL = "file:///etc/shadow" }, []string{"image.rootfs.url"}},
		{"no host", func(s *metalv1.ImageSpec) { s.Kernel.URL = "https:///vmlinuz" }, []string{"image.kernel.url"}},
		{"a long URL", func(s *metalv1.ImageSpec) { s.Initrd.URL += strings.Repeat("a", metalv1.MaxImageURL) }, []string{"image.initrd.url"}},
		{"a short digest", func(s *metalv1.ImageSpec) { s.RootFS.SHA256 = "abc" }, []string{"image.rootfs.sha256"}},
		{"non-hex digest", func(s *metalv1.ImageSpec) { s.RootFS.SHA256 = strings.Repeat("g", 64) }, []string{"image.rootfs.sha256"}},
		{"a long command line", func(s *metalv1.ImageSpec) { s.Cmdline = strings.Repeat("a", metalv1.MaxCmdline+1) }, []string{"image.cmdline"}},
		{"newline in command line", func(s *metalv1.ImageSpec) { s.Cmdline = "quiet\ninit=/bin/sh" }, []string{"image.cmdline"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := valid()
			c.change(&s)
			errs := Validate(s, field.NewPath("image"))
			var got []string
			for _, e := range errs {
				got = append(got, e.Field)
			}
			if strings.Join(got, " ") != strings.Join(c.fields, " ") {
				t.Fatalf("errors = %v, want errors for %v", errs, c.fields)
			}
		})
	}
}

func TestErrorsOmitURLs(t *testing.T) {
	s := valid()
	s.RootFS.URL = "ftp://images.example/rootfs?sig=secret"
	if text := Validate(s, field.NewPath("image")).ToAggregate().Error(); strings.Contains(text, "secret") {
		t.Fatal(text)
	}
}

func TestWithoutQueries(t *testing.T) {
	a, b := valid(), valid()
	b.RootFS.URL = "https://images.example/rootfs?sig=other#part"
	b.Kernel.URL += "?sig=new"
	for name, pair := range map[string][2]*metalv1.ImageSource{
		"rootfs": {WithoutQueries(a).RootFS, WithoutQueries(b).RootFS}, "kernel": {WithoutQueries(a).Kernel, WithoutQueries(b).Kernel},
	} {
		if *pair[0] != *pair[1] {
			t.Errorf("%s: %v and %v", name, *pair[0], *pair[1])
		}
	}
	if a.RootFS.URL != valid().RootFS.URL {
		t.Error("the original was changed")
	}
	if got := Canonical(a).RootFS.SHA256; got != strings.Repeat("ab", 32) {
		t.Errorf("digest %s is not in lower case", got)
	}
}
