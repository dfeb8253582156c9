package server

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"path"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/diskspace"
	"freehold.dev/freehold/internal/kernel/store"
)

// imageBlobs is a blob store in which images and VM snapshots leave room for scheduled backups.
type imageBlobs struct {
	blob.Store
	// room returns the number of bytes that the next backups need.
	room func(context.Context) (int64, error)
}

// Put implements [blob.Store].
func (b imageBlobs) Put(ctx context.Context, key string, r io.Reader) error {
	room, err := b.room(ctx)
	if err != nil {
		return err
	}
	check := func(size int64) error {
		err := b.CheckSpace(size + room)
		if err != nil && b.CheckSpace(size) == nil {
			return fmt.Errorf("the remaining space is needed for scheduled backups: %w", err)
		}
		return err
	}
	data, inMemory := r.(*bytes.Reader)
	if !inMemory {
		return b.Store.Put(ctx, key, diskspace.Guard(r, check))
	}
	if err := check(int64(data.Len())); err != nil {
		return err
	}
	return b.Store.Put(ctx, key, data)
}

// backupRoom returns the space that the next backup of the server and the next etcd snapshot of each
// tenant need. Each is written before an old one is deleted.
func (s *Server) backupRoom(ctx context.Context) (room int64, _ error) {
	if s.config.BackupInterval > 0 {
		const copies = 4 // two while the backup is taken, the backup itself, and one for growth
		room = copies * s.config.Data.databaseSize()
	}
	largest := map[string]int64{}
	err := s.Store.View(ctx, func(r store.Reader) error {
		snapshots, _, err := cloud.EtcdSnapshots.List(r, store.Query{})
		for _, snapshot := range snapshots {
			tenant := path.Dir(snapshot.Name)
			largest[tenant] = max(largest[tenant], snapshot.Status.Size)
		}
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("list etcd snapshots: %w", err)
	}
	for _, size := range largest {
		room += size + size/2 // allows for growth
	}
	return room, nil
}
