package rest

import (
	"path"
	"reflect"
	"strings"

	"github.com/danielgtaylor/huma/v2"
)

// newSchemaNamer returns a schema namer that resolves a collision by prefixing the later type's
// name with its package.
func newSchemaNamer() func(reflect.Type, string) string {
	taken := map[string]reflect.Type{}
	return func(t reflect.Type, hint string) string {
		name := schemaName(t, hint)
		t = deref(t)
		if t.Name() == "" {
			return name
		}
		if other, ok := taken[name]; ok && other != t {
			pkg := path.Base(t.PkgPath())
			name = strings.ToUpper(pkg[:1]) + pkg[1:] + name
		}
		taken[name] = t
		return name
	}
}

// schemaName shortens the names of generic resources: Resource[TenantSpec, TenantStatus] becomes
// Tenant, a list of them TenantList, and an event TenantEvent.
func schemaName(t reflect.Type, hint string) string {
	name := huma.DefaultSchemaNamer(t, hint)
	prefix, parts, ok := strings.Cut(name, "Resource")
	// For a resource, parts contains the noun twice, as in "TenantSpecTenantStatus".
	nounLength := max(len(parts)-len("SpecStatus"), 0) / 2
	noun := parts[:nounLength]
	if ok && noun != "" && parts == noun+"Spec"+noun+"Status" {
		return noun + prefix
	}
	return name
}
