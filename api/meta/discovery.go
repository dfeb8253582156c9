package meta

import (
	"net/url"
	"slices"
	"strings"
)

// APIVersion is the apiVersion of every resource.
const APIVersion = "freehold.dev/v1"

// DiscoveryPath is the route that returns an [APIResourceList].
const DiscoveryPath = "/api/v1/api-resources"

// APIResourceList lists the kinds that a server serves. Parents come before their children.
type APIResourceList struct {
	APIVersion string        `json:"apiVersion" doc:"The apiVersion to use in manifests."`
	Items      []APIResource `json:"items" doc:"The kinds. Parents come before their children."`
}

// APIResource describes one kind well enough for a client to handle it generically.
type APIResource struct {
	Kind       string   `json:"kind" doc:"The kind as written in manifests, such as NodeGroup."`
	Plural     string   `json:"plural" doc:"The name of the collection, such as node-groups."`
	Singular   string   `json:"singular" doc:"The lowercase singular name, such as node-group."`
	ShortNames []string `json:"shortNames,omitempty" doc:"Abbreviations and other spellings."`

	Description string `json:"description" doc:"What an object of this kind represents."`

	Parent      string `json:"parent,omitempty" doc:"The kind that owns objects of this kind, such as Tenant."`
	ParentLabel string `json:"parentLabel,omitempty" doc:"The label that holds the name of an object's parent."`

	Path       string `json:"path,omitempty" doc:"The collection of all objects. Empty if objects can be addressed only through their parent."`
	ParentPath string `json:"parentPath,omitempty" doc:"The collection of one parent's objects; {parent} stands for the parent's name. If path is also set, create objects at path, and delete those that have a parent here."`
	SchemaPath string `json:"schemaPath" doc:"The route that returns the kind's JSON Schema, with field descriptions and without references."`

	ReadRole  string `json:"readRole,omitempty" enum:"view,edit,admin" doc:"The role that may read objects."`
	WriteRole string `json:"writeRole,omitempty" enum:"view,edit,admin" doc:"The role that may create, change and delete objects."`

	Verbs          []Verb   `json:"verbs" doc:"The operations that the kind supports."`
	Columns        []Column `json:"columns" doc:"All table columns in order, including the name and age."`
	Conditions     []string `json:"conditions,omitempty" doc:"The types of conditions that objects can have, besides Ready and Stalled."`
	DisplayName    string   `json:"displayName,omitempty" doc:"A JSONPath template of the name that clients show in place of metadata.name, if that is an opaque ID."`
	AlternateNames []string `json:"alternateNames,omitempty" doc:"JSONPath templates of values that clients accept in place of metadata.name, such as a machine's hostname."`

	Manifests ManifestRules `json:"manifests" doc:"How the objects are exported and applied."`
}

// Supports reports whether the kind supports verb.
func (r *APIResource) Supports(verb Verb) bool { return slices.Contains(r.Verbs, verb) }

// CollectionPath returns the path of parent's objects, or of all objects if parent is empty or the
// kind has no parent. It returns "" if the kind requires a parent and none is given.
func (r *APIResource) CollectionPath(parent string) string {
	if parent == "" || r.ParentPath == "" {
		return r.Path
	}
	return strings.Replace(r.ParentPath, "{parent}", url.PathEscape(parent), 1)
}

// Verb is an operation that a kind may support.
type Verb string

// Verbs and their routes. All writes accept ?dryRun=true.
const (
	VerbList         Verb = "list"         // GET COLLECTION
	VerbGet          Verb = "get"          // GET COLLECTION/NAME
	VerbWatch        Verb = "watch"        // GET COLLECTION/events and COLLECTION/NAME/events, with ?watch=true
	VerbCreate       Verb = "create"       // POST COLLECTION
	VerbUpdate       Verb = "update"       // PUT COLLECTION/NAME
	VerbPatch        Verb = "patch"        // PATCH COLLECTION/NAME, with a JSON merge patch
	VerbDelete       Verb = "delete"       // DELETE COLLECTION/NAME
	VerbUpdateStatus Verb = "updateStatus" // PUT COLLECTION/NAME/status
)

// Column is a column of a kind's table.
type Column struct {
	Name     string       `json:"name" doc:"The heading, in uppercase."`
	JSONPath string       `json:"jsonPath" doc:"A kubectl JSONPath template, such as {.status.machines.healthy}/{.status.machines.total}. Missing fields are empty."`
	Format   ColumnFormat `json:"format,omitempty" enum:"bool,age,time,sum,length,bytes,mebibytes,millicores" doc:"How to present the template's output. By default it is printed as is."`
	Default  string       `json:"default,omitempty" doc:"The text to print if the template's output is empty."`
	Wide     bool         `json:"wide,omitempty" doc:"Show the column only in wide output."`
}

// ColumnFormat selects how a client presents the output of a column's template.
type ColumnFormat string

// Redacted replaces a secret that the caller may not read.
const Redacted = "[redacted]"

// Column formats.
const (
	FormatBool       ColumnFormat = "bool"       // True or False; empty is False
	FormatAge        ColumnFormat = "age"        // the time since a timestamp: "5m"
	FormatTime       ColumnFormat = "time"       // a timestamp relative to now: "5m ago", "in 30d"
	FormatSum        ColumnFormat = "sum"        // the sum of space-separated integers
	FormatLength     ColumnFormat = "length"     // the length in bytes
	FormatBytes      ColumnFormat = "bytes"      // the sum of space-separated sizes in bytes: "1.5 GiB"
	FormatMebibytes  ColumnFormat = "mebibytes"  // a size in MiB
	FormatMillicores ColumnFormat = "millicores" // thousandths of a CPU
)
