package server

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/diskspace"
)

// smallDisk is a blob store with 100 bytes above its floor.
type smallDisk struct{ blob.Store }

func (smallDisk) CheckSpace(size int64) error {
	if size > 100 {
		return &diskspace.FullError{}
	}
	return nil
}

func TestImagesLeaveRoomForBackups(t *testing.T) {
	blobs := imageBlobs{smallDisk{blob.Dir(t.TempDir())}, func(context.Context) (int64, error) { return 60, nil }}
	if err := blobs.Put(t.Context(), "images/fits", bytes.NewReader(make([]byte, 40))); err != nil {
		t.Error(err)
	}
	err := blobs.Put(t.Context(), "images/large", bytes.NewReader(make([]byte, 41)))
	if !errors.Is(err, syscall.ENOSPC) || !strings.Contains(err.Error(), "scheduled backups") {
		t.Errorf("got %v, want a refusal for the sake of backups", err)
	}
}
