package backups

import (
	"context"
	"net/http"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type keysInput struct{ Body atlasv1.VMBackupKeys }

type keysOutput struct {
	CacheControl string `header:"Cache-Control" doc:"Always no-store."`
	Body         atlasv1.VMBackupKeys
}

// Register adds the routes of the keys. caller returns the name of a request's user.
func (s *Service) Register(api *rest.API, caller func(context.Context) string) {
	const path = "/api/v1/vm-backup-keys"
	tags := []string{"Vm backups"}
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: path, ID: "get-vm-backup-keys", Access: rest.Admin,
		Summary: "Read the keys of VM backups", Tags: tags,
		Description: "Whoever has a key and the blob store can read the backups. Every request is audited.",
	}, func(ctx context.Context, _ *struct{}) (*keysOutput, error) {
		return s.serveKeys(ctx, caller(ctx), "get-vm-backup-keys", nil)
	})
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: path, ID: "add-vm-backup-keys", Access: rest.Admin,
		Summary: "Add the backup keys of another server", Tags: tags,
		Description: "Returns all keys. The server then searches the blob store for backups, even if it had the keys already.",
	}, func(ctx context.Context, in *keysInput) (*keysOutput, error) {
		if len(in.Body.Keys) == 0 {
			return nil, resource.Invalid(field.Required(field.NewPath("keys"), ""))
		}
		out, err := s.serveKeys(ctx, caller(ctx), "add-vm-backup-keys", in.Body.Keys)
		if err != nil {
			return nil, err
		}
		rest.MarkAudited(ctx)
		s.wake(discoveryController, everything)
		return out, nil
	})
}

// serveKeys adds the given keys, if any, and returns all keys once the audit record is stored.
func (s *Service) serveKeys(ctx context.Context, caller, action string, keys []string) (*keysOutput, error) {
	entry := audit.NewEntry(ctx, caller)
	entry.Time = time.Now().UTC()
	entry.Action = action
	entry.Kind = atlas.Backups.Kind.Name
	out := &keysOutput{CacheControl: "no-store"}
	err := s.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		if out.Body.Keys, err = s.keys.add(tx, keys); err != nil {
			return err
		}
		return audit.Append(tx, entry)
	})
	if err != nil {
		return nil, err
	}
	return out, nil
}
