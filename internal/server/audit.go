package server

import (
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/identity"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// audited returns a store that writes an audit record for each change. The Hub API writes its own.
func audited(s store.Store) store.Store {
	ignored := []string{identity.Sessions.Kind.Name, atlas.HostEvidence.Kind.Name, atlas.Fences.Kind.Name}
	return audit.Recording{Caller: identityapi.Caller, Ignored: ignored, Now: time.Now}.Store(s)
}

// auditedRequests records the requests that change no object, such as rejected ones.
func auditedRequests(resources resource.Registry, record func(audit.Entry)) audit.Requests {
	subjects := map[string]audit.Kind{"auth": {Name: identity.Users.Kind.Name}, "manifests": {Name: "manifests"}}
	subjects["vm-backup-keys"] = audit.Kind{Name: atlas.Backups.Kind.Name}
	subjects["region-ca"] = audit.Kind{Name: "region-ca"}
	for _, kind := range resources {
		// Actions on a kind with custom routes, such as canceling an apply, are audited on its parent.
		if k := kind.Describe(); k.Serves(meta.VerbGet) {
			subjects[k.Plural] = audit.Kind{Name: k.Storage.Name, Global: !k.Nested()}
		}
	}
	return audit.Requests{Record: record, Kinds: subjects}
}
