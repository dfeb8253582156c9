// Package meta defines the wire types that all resource kinds share.
package meta

import (
	"cmp"
	"encoding/json"
	"path"
	"time"
)

// Metadata is the metadata of a resource. The server ignores read-only fields in requests.
type Metadata struct {
	Name              string            `json:"name" required:"false" doc:"A DNS-1123 label that is unique in its collection. Machine names are UUIDs."`
	UID               string            `json:"uid,omitempty" readOnly:"true" doc:"Distinguishes objects that had the same name at different times."`
	ResourceVersion   int64             `json:"resourceVersion,omitempty" doc:"The revision of the last write. An update must carry the version that was read."`
	Generation        int64             `json:"generation,omitempty" readOnly:"true" doc:"Incremented whenever the spec changes."`
	CreatedAt         time.Time         `json:"createdAt,omitzero" readOnly:"true" doc:"When the object was created."`
	UpdatedAt         time.Time         `json:"updatedAt,omitzero" readOnly:"true" doc:"When the object was last written."`
	DeletionTimestamp *time.Time        `json:"deletionTimestamp" readOnly:"true" required:"false" doc:"When deletion was requested. The object is removed once it has no finalizers."`
	Finalizers        []string          `json:"finalizers" required:"false" doc:"Cleanup that must finish before the object is removed. Preserved if omitted from an update."`
	Labels            map[string]string `json:"labels" required:"false" doc:"Key-value pairs that label selectors match."`
	Annotations       map[string]string `json:"annotations" required:"false" doc:"Arbitrary key-value pairs that selectors ignore."`
}

// AnnotationProtected set to "true" makes the server refuse every request that would delete or wipe
// the object, directly or not. It also exempts the object from retention.
const AnnotationProtected = "freehold.dev/protected"

// AnnotationRecovered is set by the server on a snapshot whose protection or retention a restored
// database may have lost. While it is "true", retention does not apply to the snapshot.
const AnnotationRecovered = "freehold.dev/recovered"

// Protected reports whether annotations protect their object. See [AnnotationProtected].
func Protected(annotations map[string]string) bool { return annotations[AnnotationProtected] == "true" }

// Resource is an object with a spec of type S and a status of type T.
type Resource[S, T any] struct {
	APIVersion string   `json:"apiVersion,omitempty" doc:"Always freehold.dev/v1. Optional in requests."`
	Kind       string   `json:"kind,omitempty" doc:"The kind of the object. Optional in requests."`
	Metadata   Metadata `json:"metadata" doc:"The name, labels and other standard metadata."`
	Spec       S        `json:"spec" doc:"The desired state."`
	Status     T        `json:"status" required:"false" readOnly:"true" doc:"The observed state."`
	DryRun     *DryRun  `json:"dryRun,omitempty" readOnly:"true" doc:"The effects of the request. Returned only with dryRun=true."`
}

// DryRun describes the effects that a request would have had without ?dryRun=true.
type DryRun struct {
	Machines     []MachineDifference `json:"machines" doc:"The machines whose configuration would change."`
	Consequences []Consequence       `json:"consequences,omitempty" doc:"What the request would destroy or interrupt."`
}

// Effect is what a request does to an object.
type Effect string

// The effects.
const (
	EffectDelete     Effect = "delete"      // the object is removed
	EffectDeleteDisk Effect = "delete-disk" // a VM is removed together with its disk
	EffectWipe       Effect = "wipe"        // a machine is reset, which erases its data
	EffectAbandon    Effect = "abandon"     // the server gives up a machine or VM without stopping it
	EffectReboot     Effect = "reboot"      // a machine or VM restarts, and keeps its data
	EffectStop       Effect = "stop"        // a VM is shut down or paused, and keeps its data
)

// Destructive reports whether the object or its data is lost.
func (e Effect) Destructive() bool { return e != EffectReboot && e != EffectStop }

// Consequence is the loss or interruption that a request causes to one object.
type Consequence struct {
	Effect      Effect `json:"effect" enum:"delete,delete-disk,wipe,abandon,reboot,stop" doc:"What happens to the object."`
	Kind        string `json:"kind" doc:"The object's kind, such as Machine."`
	Parent      string `json:"parent,omitempty" doc:"The name of the object's parent, if it has one."`
	Name        string `json:"name" doc:"The object's name."`
	DisplayName string `json:"displayName,omitempty" doc:"The name to show, if it is not name."`
	Message     string `json:"message,omitempty" doc:"What is lost or interrupted, and why."`
}

// Object returns the kind and name, such as "Machine prod/7f9c".
func (c Consequence) Object() string { return c.Kind + " " + path.Join(c.Parent, c.Name) }

// DisplayObject is like [Consequence.Object] with the display name, which need not be unique.
func (c Consequence) DisplayObject() string {
	return c.Kind + " " + path.Join(c.Parent, cmp.Or(c.DisplayName, c.Name))
}

// String returns a line such as "wipe Machine prod/worker-0: its node group is deleted".
func (c Consequence) String() string {
	text := string(c.Effect) + " " + c.DisplayObject()
	if c.Message != "" {
		text += ": " + c.Message
	}
	return text
}

// MachineDifference is the change to the configuration of one machine.
type MachineDifference struct {
	Name        string `json:"name" doc:"The machine's name."`
	DisplayName string `json:"displayName" doc:"The machine's display name."`
	NodeGroup   string `json:"nodeGroup" doc:"The name of the machine's node group."`
	Diff        string `json:"diff" doc:"A unified diff with secrets redacted."`
}

// Object is a resource of any kind.
type Object = Resource[json.RawMessage, json.RawMessage]

// List is one page of resources. Total counts the matches on all pages. A watch can start from
// Metadata.ResourceVersion.
type List[R any] struct {
	Metadata ListMetadata `json:"metadata" doc:"The revision at which the list was read."`
	Items    []R          `json:"items" doc:"The matches on this page."`
	Total    int          `json:"total" doc:"The number of matches on all pages."`
}

// ListMetadata holds the revision at which a list was read.
type ListMetadata struct {
	ResourceVersion int64 `json:"resourceVersion" doc:"The store's revision. A watch that starts from it reports every later change."`
}

// Page is a numbered page of a Hub collection or of the audit log.
type Page[T any] struct {
	Items    []T `json:"items" doc:"The items on this page."`
	Page     int `json:"page" doc:"Page number, starting at 1."`
	PageSize int `json:"page_size" doc:"Maximum number of items on a page."`
	Total    int `json:"total" doc:"Number of matching items on all pages."`
}
