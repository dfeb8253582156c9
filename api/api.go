// Package api contains the generated OpenAPI documents of the operator API and the Metal API. Its
// subpackages define the wire types.
package api

//go:generate go test -count=1 -run TestDocumentsAreCurrent -update .
