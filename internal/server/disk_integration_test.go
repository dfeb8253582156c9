//go:build integration

package server_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/diskspace"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fillDisk appends to a file in dir until no space is left.
func fillDisk(t *testing.T, dir string) {
	t.Helper()
	f, err := os.OpenFile(filepath.Join(dir, "foreign"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	for block := make([]byte, 64<<10); err == nil; {
		_, err = f.Write(block)
	}
	_ = f.Close()
	if !errors.Is(err, unix.ENOSPC) {
		t.Fatal(err)
	}
}

func TestSpaceIsReservedForTheDatabase(t *testing.T) {
	disk, ctx := t.TempDir(), t.Context()
	if err := unix.Mount("tmpfs", disk, "tmpfs", 0, "size=64m"); err != nil {
		t.Fatalf("mount a tmpfs (requires root): %v", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	config := servertest.Config(t)
	config.Data = server.DataDir(filepath.Join(disk, "data"))
	s := servertest.Start(t, config)

	const MiB, unknown = 1 << 20, -1
	available := func() int64 {
		u, _ := diskspace.Of(disk)
		return u.Available
	}
	create := func(name string) error {
		_, err := client.Images(s.Admin).Create(ctx, &atlasv1.Image{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}}})
		return err
	}
	upload := func(name string, size, declared int64) error {
		if err := create(name); err != nil {
			return err
		}
		content := make([]byte, size)
		copy(content, "boot code")
		copy(content[510:], "\x55\xaa")
		return s.Admin.UploadImageFile(ctx, name, "rootfs", io.MultiReader(bytes.NewReader(content)), declared)
	}
	wantRefused := func(what string, err error) {
		if err == nil || !strings.Contains(err.Error(), "reserved for the database") {
			t.Errorf("%s: %v, want a refusal", what, err)
		}
	}
	diskStatus := func() string {
		return string(s.RawClient(t, s.Token).Do("GET", "/metrics", nil).Body)
	}

	size := available() - MiB
	wantRefused("an upload that leaves 1 MiB", upload("known", size, size))
	var uploads sync.WaitGroup
	for i := range 3 {
		uploads.Go(func() { wantRefused("an upload of unknown length", upload(fmt.Sprint("unknown-", i), size, unknown)) })
	}
	uploads.Wait()
	if !strings.Contains(diskStatus(), `freehold_component_healthy{component="disk"} 1`) {
		t.Errorf("the refused uploads have left only %d bytes", available())
	}
	size = available() - 10*MiB
	if err := upload("large", size, size); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(diskStatus(), `freehold_component_healthy{component="disk"} 0`) {
		t.Errorf("no warning with %d bytes left", available())
	}

	// Another program takes all free space, again and again.
	for round := range 3 {
		for i := range 40 {
			fillDisk(t, disk)
			if err := create(fmt.Sprintf("image-%d-%d", round, i)); err != nil {
				t.Fatalf("write %d after %d restarts: %v", i, round, err)
			}
		}
		s.Stop()
		fillDisk(t, disk)
		s = servertest.Start(t, config) // logs in
	}
	fillDisk(t, disk)
	s.RawClient(t, "").Do("GET", "/readyz", nil).Want(200)
	_, err := server.Backup(ctx, server.Storage{Data: config.Data}, filepath.Join(disk, "backup"), "", "v1")
	wantRefused("a backup", err)
	if _, err := client.Images(s.Admin).Delete(ctx, "large", client.DeleteOptions{}); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the image's space is free and the reserve is refilled", func() (string, bool) {
		healthy := strings.Contains(diskStatus(), `freehold_component_healthy{component="disk"} 1`)
		info, err := os.Stat(config.Data.Join("freehold.db.reserve"))
		return fmt.Sprint(available(), " bytes free"), healthy && err == nil && info.Size() == 4*MiB
	})
}
