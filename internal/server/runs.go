package server

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// runRequest is the context key of the tenant whose OpenTofu run sent a request.
type runRequest struct{}

type runTenant struct{ name, uid string }

// runKinds maps the collections that runs may use to their stored kinds.
var runKinds = map[string]string{
	"virtual-machines":   atlas.VMs.Kind.Name,
	"reserved-addresses": atlas.ReservedAddresses.Kind.Name,
}

// serveRun serves an API request of a tenant's OpenTofu run, which the apply service has
// authenticated.
func (s *Server) serveRun(w http.ResponseWriter, r *http.Request, tenant, uid string) {
	// A run that outlived the previous server may call before the API is built.
	if !s.apiBuilt.Load() {
		http.Error(w, "the server is starting", http.StatusServiceUnavailable)
		return
	}
	ctx := context.WithValue(r.Context(), runRequest{}, runTenant{tenant, uid})
	s.Handler.ServeHTTP(w, r.WithContext(ctx))
}

// authenticateRuns lets the requests from [Server.serveRun] edit the VMs and reserved addresses that
// their tenant owns, and passes all others to next.
func (s *Server) authenticateRuns(next func(*http.Request) (context.Context, error)) func(*http.Request) (context.Context, error) {
	return func(r *http.Request) (context.Context, error) {
		tenant, ok := r.Context().Value(runRequest{}).(runTenant)
		if !ok {
			return next(r)
		}
		if err := s.restrictToOwner(r, tenant.uid); err != nil {
			return nil, err
		}
		return identity.NewContext(r.Context(), &identity.Principal{User: "tenant:" + tenant.name, UID: tenant.uid, Role: identity.Role(rest.Edit)}), nil
	}
}

// restrictToOwner returns an error unless r concerns only VMs or reserved addresses of the owner.
// The objects of other owners are reported as not found.
func (s *Server) restrictToOwner(r *http.Request, owner string) error {
	collection, name, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/api/v1/"), "/")
	kind, ok := runKinds[collection]
	switch {
	case !ok || strings.Contains(name, "/"):
		return rest.Forbidden("an apply can access only virtual machines and reserved addresses")
	case name != "":
		return s.Store.View(r.Context(), func(tx store.Reader) error {
			obj, err := tx.Get(kind, name)
			otherOwner := err == nil && obj.Labels[atlasv1.LabelOwner] != owner
			if errors.Is(err, store.ErrNotFound) || otherOwner {
				return rest.NotFound("the tenant has no %q in %s", name, collection)
			}
			return err
		})
	case r.Method == http.MethodPost:
		body, err := io.ReadAll(io.LimitReader(r.Body, rest.DefaultMaxBody+1))
		if err != nil {
			return fmt.Errorf("read request body: %w", err)
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		var obj struct{ Metadata meta.Metadata }
		if json.Unmarshal(body, &obj) == nil && obj.Metadata.Labels[atlasv1.LabelOwner] == owner {
			return nil
		}
	case slices.Equal(r.URL.Query()["labelSelector"], []string{atlasv1.LabelOwner + "=" + owner}):
		return nil
	}
	return rest.Forbidden("an apply can create and list only objects with the label %s=%s", atlasv1.LabelOwner, owner)
}
