package atlas

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"os"
	"reflect"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

// imageFlags are the flags of create image that do not map to a field of the spec.
type imageFlags struct{ url, file, sha256, kernel, initrd string }

func (a *app) createImageCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "image NAME --catalog NAME | --url URL | --file FILE | --snapshot SNAPSHOT",
		Short: "Create an image that VMs boot from",
		Long: `Create an image from a VM snapshot or a file: a raw, qcow2, VMDK or VHDX disk, an OVA with one disk, or
an ISO, optionally compressed with zstd, gzip or xz. The server downloads a URL; a file is uploaded.
If an upload is interrupted, repeat the command: it sends the files that the server lacks.

The images in 'freehold catalog' need not be created. Use --catalog to download one in advance, or to get
its current build under another name.`,
		Example: "  freehold create image debian --url https://example.com/debian-13.qcow2 --wait\n" +
			"  freehold create image debian-13-june --catalog debian-13 --wait\n" +
			"  freehold create image tiny --file rootfs.zst --kernel vmlinuz --initrd initrd.img\n" +
			"  freehold create image golden --snapshot web-configured",
	}
	var in atlasv1.Image
	var sources imageFlags
	f := cmd.Flags()
	f.StringVar(&in.Spec.Catalog, "catalog", "", "name of the image in the catalog, such as debian-13")
	f.StringVar(&sources.url, "url", "", "HTTP or HTTPS URL of the disk, OVA or ISO")
	f.StringVar(&sources.file, "file", "", "disk, OVA or ISO to upload")
	a.nameFlag(cmd, &in.Spec.Snapshot, "snapshot", "VMSnapshot", "VM snapshot to copy")
	f.StringVar(&sources.sha256, "sha256", "", "expected digest of the disk, as it is served or uploaded")
	f.StringVar(&sources.kernel, "kernel", "", "file or URL of a kernel to boot instead of the disk's boot loader")
	f.StringVar(&sources.initrd, "initrd", "", "file or URL of the kernel's initial RAM disk")
	f.StringVar(&in.Spec.Cmdline, "cmdline", "", "additional kernel arguments")
	f.StringVar(&in.Spec.Firmware, "firmware", "", "bios or uefi, for an image without a kernel; default: detected")
	f.StringVar(&in.Spec.Architecture, "architecture", "", "amd64 (default) or arm64")
	cmdutil.CompleteFlag(cmd, "firmware", "bios", "uefi")
	cmdutil.CompleteFlag(cmd, "architecture", "amd64", "arm64")
	labelsFlag(cmd, &in.Metadata.Labels)
	cmd.MarkFlagsOneRequired("url", "file", "snapshot", "catalog")
	cmd.MarkFlagsMutuallyExclusive("url", "file", "snapshot", "catalog")
	cmd.MarkFlagsMutuallyExclusive("sha256", "snapshot", "catalog")
	wait := a.waitFlags(cmd, "wait until the image is ready")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		uploads, err := a.setSources(ctx, &in.Spec, sources)
		if err != nil {
			return err
		}
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			if len(uploads) > 0 && creator.Output.Structured() {
				a.Notef("The manifest has only the digests of local files. To upload them, repeat the command without --dry-run.\n")
			}
			return creator.Preview(ctx, t, &in)
		}
		if err := a.createImage(ctx, c, t, &in, uploads); err != nil || !wait.enabled {
			return err
		}
		return wait.forReady(ctx, t)
	})
}

// upload is a local file of an image.
type upload struct{ role, path string }

// setSources fills in the files of spec and returns those to upload. Their digests go into the spec,
// so that the server detects corruption, and a repeated command recognizes its own image.
func (a *app) setSources(ctx context.Context, spec *atlasv1.ImageSpec, f imageFlags) (uploads []upload, err error) {
	isURL := func(s string) bool { return strings.Contains(s, "://") }
	for _, file := range []struct {
		role, location, digest string
		remote                 bool
		source                 **atlasv1.ImageSource
	}{
		{atlasv1.FileRootFS, cmp.Or(f.url, f.file), strings.TrimPrefix(strings.ToLower(f.sha256), "sha256:"), f.url != "", &spec.RootFS},
		{atlasv1.FileKernel, f.kernel, "", isURL(f.kernel), &spec.Kernel},
		{atlasv1.FileInitrd, f.initrd, "", isURL(f.initrd), &spec.Initrd},
	} {
		switch {
		case file.location == "":
		case file.remote:
			*file.source = &atlasv1.ImageSource{URL: file.location, SHA256: file.digest}
		default:
			h := sha256.New()
			err := a.transferFile(ctx, "", file.location, func(r io.Reader, _ int64) error {
				_, err := io.Copy(h, r)
				return err
			})
			if err != nil {
				return nil, err
			}
			digest := hex.EncodeToString(h.Sum(nil))
			if file.digest != "" && file.digest != digest {
				return nil, fmt.Errorf("the SHA-256 digest of %s is %s, not %s", file.location, digest, file.digest)
			}
			*file.source = &atlasv1.ImageSource{SHA256: digest}
			uploads = append(uploads, upload{file.role, file.location})
		}
	}
	return uploads, nil
}

// createImage creates an image and uploads its files, or resumes an earlier attempt to do so.
func (a *app) createImage(ctx context.Context, c *client.Client, t resource.Target, in *atlasv1.Image, uploads []upload) error {
	image, err := client.Images(c).Create(ctx, in)
	outcome := "created"
	if client.IsConflict(err) && len(uploads) > 0 {
		if existing, getErr := client.Images(c).Get(ctx, t.Name); getErr == nil && existing.Metadata.DeletionTimestamp == nil {
			if !sameImage(existing.Spec, in.Spec) {
				return fmt.Errorf("%s already exists with other content; use another name, or delete it first", t)
			}
			image, err = existing, nil
			outcome = "already exists with the same content"
		}
	}
	if err != nil {
		return err
	}
	a.Printf("%s %s\n", t, outcome)
	// A stalled image may have lost the files that it lists.
	stalled := meta.FindCondition(image.Status.Conditions, meta.ConditionStalled) != nil
	for _, u := range uploads {
		if _, stored := image.Status.Content.Files[u.role]; stored && !stalled {
			continue
		}
		err := a.transferFile(ctx, "uploading", u.path, func(r io.Reader, size int64) error {
			return c.UploadImageFile(ctx, t.Name, u.role, r, size)
		})
		if err != nil {
			if ctx.Err() != nil || client.IsTransient(err) {
				a.Notef("%s is incomplete. To upload it, repeat the command.\n", t)
			}
			if client.IsInvalid(err) { // the spec has the digest of the rejected file
				a.Notef("Before you try another file, run 'freehold delete image %s'.\n", t.Name)
			}
			return fmt.Errorf("upload %s: %w", u.path, err)
		}
		a.Printf("%s %s uploaded\n", t, u.role)
	}
	return nil
}

// sameImage reports whether the stored spec equals the requested one, apart from the server's defaults.
func sameImage(stored, requested atlasv1.ImageSpec) bool {
	stored.Architecture = cmp.Or(stored.Architecture, "amd64")
	requested.Architecture = cmp.Or(requested.Architecture, "amd64")
	return reflect.DeepEqual(stored, requested)
}

// transferFile passes a regular file to consume, and shows how much of it has been read. If activity
// is empty, it shows progress only on a terminal.
func (a *app) transferFile(ctx context.Context, activity, path string, consume func(r io.Reader, size int64) error) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file", path)
	}
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	display := a.newDisplay()
	r := &countingReader{Reader: f}
	defer display.clear()
	done := make(chan error, 1)
	go func() { done <- consume(r, info.Size()) }()
	tick := time.Tick(200 * time.Millisecond)
	for {
		select {
		case err := <-done:
			return err
		case <-ctx.Done():
			_ = f.Close() // makes the next read in consume fail
			return cmp.Or(context.Cause(ctx), <-done)
		case <-tick:
			if activity != "" || display.screen.IsTerminal() {
				display.show(cmp.Or(activity, "reading")+" "+path, &atlasv1.Progress{Bytes: r.n.Load(), TotalBytes: info.Size()})
			}
		}
	}
}

type countingReader struct {
	io.Reader
	n atomic.Int64
}

func (r *countingReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.n.Add(int64(n))
	return n, err
}

func (w *waiter) forReady(ctx context.Context, t resource.Target) error {
	err := w.until(ctx, t, resource.Ready, nil)
	if err != nil {
		return err
	}
	w.Printf("%s is ready\n", t)
	return nil
}
