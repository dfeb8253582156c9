package server

import (
	"fmt"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// storeBackups adds the controllers of VM backups.
func (s *Server) storeBackups() error {
	blobs, err := s.config.blobs()
	if err != nil {
		return err
	}
	s.atlas.backups, err = backups.New(backups.Config{
		Store: s.Store, Blobs: imageBlobs{blobs, s.backupRoom}, Root: s.rootKey, Connect: s.atlas.connect, Mesh: s.atlas.mesh,
		Tenants: tenantUIDs, Warning: s.config.blobWarning(),
		Hold: func(vm *atlas.VM) string { return s.atlas.vms.Hold(vm) }, // the VM controller is built later
	})
	if err != nil {
		return err
	}
	s.metrics.MustRegister(s.atlas.backups)
	return s.atlas.backups.Add(s.controllers)
}

// blobWarning returns a warning if the operator has chosen no place for the blob store.
func (c *Config) blobWarning() string {
	if c.S3URL != "" || c.BlobDir != "" {
		return ""
	}
	return "backups are in the server's data directory, and would be lost with it; set --s3-url or --blob-dir"
}

func tenantUIDs(r store.Reader) (uids []string, _ error) {
	tenants, err := r.List(store.Query{Kind: cloud.Tenants.Kind.Name})
	if err != nil {
		return nil, fmt.Errorf("list tenants: %w", err)
	}
	for _, tenant := range tenants.Objects {
		uids = append(uids, tenant.UID)
	}
	return uids, nil
}
