package source

import (
	"encoding/json"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/kernel/confine"
)

// Subcommand is the name of the hidden subcommand that runs a [Job].
const Subcommand = "render-addon"

// Limits returns the limits of the process that runs a [Job].
func Limits() confine.Limits {
	return confine.Limits{MemoryMiB: 768, StackMiB: 64, CPU: 30 * time.Second, Time: 2 * time.Minute}
}

// Format says what a download is.
type Format string

// Values of Job.Format.
const (
	FormatIndex    Format = "index"
	FormatChart    Format = "chart"
	FormatManifest Format = "manifest"
)

// Job is the input of the child process.
type Job struct {
	Format  Format
	Content []byte
	Addon   cloudv1.Addon
	Target  Target
	// Lookups holds the answers to the Result.Missing of earlier attempts.
	Lookups []Lookup
}

// Target describes the cluster and the release to a chart.
type Target struct {
	KubernetesVersion string
	// APIVersions lists each served "group/version" and "group/version/Kind".
	APIVersions []string
	// Revision counts the changes of the add-on, starting at 1.
	Revision int
	// Upgrade is true once any revision has been applied completely.
	Upgrade bool
}

// Lookup is the result of a template's query. A Ref without a name stands for a list.
type Lookup struct {
	Ref addon.Ref
	// Found is empty if there is no such object.
	Found json.RawMessage `json:",omitempty"`
}

// Result is the output of the child process.
type Result struct {
	// Missing lists the queries that Job.Lookups did not answer. If there are any, the other fields are void.
	Missing []addon.Ref
	Error   string
	Objects []addon.Object
	// URL and SHA256 are the chart's entry in an index.
	URL, SHA256 string
}
