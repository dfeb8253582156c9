package snapshot

import (
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

// Source identifies the VM and image of a snapshot.
type Source struct {
	VM    string            `json:"vm"`
	Image metalv1.ImageSpec `json:"image"`
}

// Phase is the progress of a snapshot's local files.
type Phase string

// Phases, in order. A snapshot in Sealing has not been returned to any client, so it is removed
// after a crash.
const (
	Sealing Phase = "sealing"
	Staging Phase = "staging"
	Ready   Phase = "ready"
)

// State is the stored status of a snapshot. Create, Upload and the reconciler write it.
type State struct {
	Phase  Phase                  `json:"phase"`
	Status metalv1.SnapshotStatus `json:"status"`
	// Chain is the sealed disk. It is nil once staging is complete.
	Chain     *Chain          `json:"chain"`
	Artifacts []artifactState `json:"artifacts"`
	Error     *metalv1.Fault  `json:"error"`
	Frozen    bool            `json:"frozen,omitempty"`
	// UploadRequests counts calls to Upload.
	UploadRequests int64     `json:"upload_requests"`
	UsedAt         time.Time `json:"used_at"`
}

// Chain identifies the top layer of a sealed disk in the snapshot's directory.
type Chain struct {
	File string `json:"file"`
	UID  int    `json:"uid"`
	GID  int    `json:"gid"`
}

// artifactState is the staging and upload progress of one artifact.
type artifactState struct {
	Name   string `json:"name"`
	SHA256 string `json:"sha256"`
	// SizeBytes is the uncompressed size and StoredSizeBytes the compressed size.
	SizeBytes       int64                   `json:"size_bytes"`
	StoredSizeBytes int64                   `json:"stored_size_bytes"`
	Upload          *metalv1.ArtifactUpload `json:"upload"`
	Parts           []metalv1.ArtifactPart  `json:"parts"`
	// Completed is set once the server has completed the upload. Upload then has no URLs.
	Completed bool `json:"completed"`
}

func (a *artifactState) staged() bool { return a.SHA256 != "" }

func (a *artifactState) uploadedBytes() (sum int64) {
	for _, p := range a.Parts {
		sum += p.SizeBytes
	}
	return sum
}

func (a *artifactState) hasPart(number int) bool {
	return slices.ContainsFunc(a.Parts, func(p metalv1.ArtifactPart) bool { return p.Number == number })
}

// reset discards the upload progress.
func (a *artifactState) reset() {
	a.Parts = nil
	a.Completed = false
}

// Record is a stored snapshot.
type Record = store.Resource[Source, State]

// Records is the store type of snapshots. A record's name is the snapshot ID.
var Records = store.Type[Source, State]{Kind: store.Kind{Name: "snapshot", Version: 1}}

// finalizer keeps a deleted snapshot's record until its files are removed.
const finalizer = "metald/snapshot"

// view returns the public representation of a snapshot.
func view(r *Record) metalv1.Snapshot {
	s := metalv1.Snapshot{
		ID: r.Name, VirtualMachineID: r.Spec.VM, Status: r.Status.Status, Error: r.Status.Error, Frozen: r.Status.Frozen,
		CreatedAt: r.CreatedAt.UTC(), ExpiresAt: r.Status.UsedAt.Add(retention).UTC(),
	}
	for _, a := range r.Status.Artifacts {
		out := metalv1.Artifact{Name: a.Name, SizeBytes: a.SizeBytes, StoredSizeBytes: a.StoredSizeBytes, SHA256: a.SHA256}
		out.Parts = append([]metalv1.ArtifactPart{}, a.Parts...)
		if a.StoredSizeBytes > 0 {
			out.Progress = float64(a.uploadedBytes()) / float64(a.StoredSizeBytes)
		}
		s.Artifacts = append(s.Artifacts, out)
	}
	return s
}
