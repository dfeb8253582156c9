package api

import (
	"context"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	storageKeysPath = "/v1/storage-pools/{pool}/keys"
	tagStorage      = "Shared storage"
)

// StorageKeys manages the keys of shared disks. See shared.Disks for the contract.
type StorageKeys interface {
	ListKeys(ctx context.Context, pool, monitor string) (*metalv1.StorageKeyList, error)
	PutKey(ctx context.Context, pool, namespace string, spec metalv1.StorageKeySpec) error
	DeleteKey(ctx context.Context, pool, namespace string) error
}

// FencedPool holds the parameters of a route of a shared storage pool.
type FencedPool struct {
	Pool string `path:"pool" doc:"The name of the storage pool: 1 to 64 characters of a-z, 0-9 and '-'."`
	FenceParam
}

func (p FencedPool) fence() (subject, value string) { return "storage-pools/" + p.Pool, p.Fence }

// KeyPath holds the parameters of a route of one key.
type KeyPath struct {
	FencedPool
	Namespace string `path:"namespace" doc:"The RADOS namespace of a boot disk, a volume or an image."`
}

type (
	keyQuery struct {
		FencedPool
		Monitor string `query:"monitor" doc:"The address of one of the pool's monitors, as IP:PORT."`
	}
	keyInput struct {
		KeyPath
		Body metalv1.StorageKeySpec
	}
)

func (s *Server) registerStorageKeys() {
	const keyPath = storageKeysPath + "/{namespace}"
	rest.Register(s.api, route(tagStorage, http.MethodGet, storageKeysPath, "list-storage-keys", 0, "List the keys of a shared storage pool", ""),
		fencedRead(s.fences, func(ctx context.Context, in *keyQuery) (*output[metalv1.StorageKeyList], error) {
			return respond(s.StorageKeys.ListKeys(ctx, in.Pool, in.Monitor))
		}))
	rest.Register(s.api, route(tagStorage, http.MethodPut, keyPath, "put-storage-key", http.StatusNoContent, "Store or replace a key",
		"A disk that is open switches to the new key within seconds."),
		fencedChange(s.fences, func(ctx context.Context, in *keyInput) (*struct{}, error) {
			return nil, s.StorageKeys.PutKey(ctx, in.Pool, in.Namespace, in.Body)
		}))
	rest.Register(s.api, route(tagStorage, http.MethodDelete, keyPath, "delete-storage-key", http.StatusNoContent, "Delete a key",
		"Returns 409 if the host has the key's virtual machine or volume."),
		fencedChange(s.fences, func(ctx context.Context, in *KeyPath) (*struct{}, error) {
			return nil, s.StorageKeys.DeleteKey(ctx, in.Pool, in.Namespace)
		}))
}
