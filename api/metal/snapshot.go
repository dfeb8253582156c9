package metal

import "time"

// SnapshotStatus is the state of a snapshot.
type SnapshotStatus string

// Snapshot states.
const (
	SnapshotStaged    SnapshotStatus = "staged"
	SnapshotUploading SnapshotStatus = "uploading"
	SnapshotCompleted SnapshotStatus = "completed"
	SnapshotFailed    SnapshotStatus = "failed"
)

// Snapshot is a point-in-time copy of a VM.
type Snapshot struct {
	ID               string         `json:"id"`
	VirtualMachineID string         `json:"virtual_machine_id"`
	Status           SnapshotStatus `json:"status" enum:"staged,uploading,completed,failed"`
	CreatedAt        time.Time      `json:"created_at"`
	ExpiresAt        time.Time      `json:"expires_at" doc:"When the snapshot will be deleted unless it is used again."`
	Frozen           bool           `json:"frozen" doc:"Whether the guest agent flushed and froze the file systems. If not, a snapshot of a running VM lacks unsynced writes."`
	Artifacts        []Artifact     `json:"artifacts"`
	Error            *Fault         `json:"error" doc:"Why staging or uploading failed."`
}

// SnapshotRequest is the request that creates a snapshot.
type SnapshotRequest struct {
	Memory bool `json:"memory" required:"false" doc:"Include the memory of the running VM."`
}

// Artifact is one file of a snapshot.
type Artifact struct {
	Name            string         `json:"name" enum:"rootfs,kernel,initrd,memory"`
	SizeBytes       int64          `json:"size_bytes"`
	StoredSizeBytes int64          `json:"stored_size_bytes" doc:"Compressed size."`
	SHA256          string         `json:"sha256" doc:"Digest of the uncompressed data."`
	Parts           []ArtifactPart `json:"parts" doc:"Parts that were uploaded."`
	Progress        float64        `json:"progress" doc:"Upload progress, from 0 to 1."`
}

// ArtifactPart is one part of a multipart upload.
type ArtifactPart struct {
	Number    int    `json:"number"`
	ETag      string `json:"etag"`
	SizeBytes int64  `json:"size_bytes"`
}

// SnapshotUpload is the request that uploads a snapshot. It must list every artifact.
type SnapshotUpload struct {
	Artifacts []ArtifactUpload `json:"artifacts" required:"true"`
}

// ArtifactUpload is an S3 multipart upload that the caller has created for one artifact.
type ArtifactUpload struct {
	Name          string       `json:"name" required:"true" enum:"rootfs,kernel,initrd,memory"`
	UploadID      string       `json:"upload_id" required:"true"`
	PartSizeBytes int64        `json:"part_size_bytes" required:"true"`
	Parts         []PartTarget `json:"parts" required:"true" doc:"Parts in ascending order. There must be enough to hold stored_size_bytes."`
	CompleteURL   string       `json:"complete_url" required:"true" doc:"Presigned CompleteMultipartUpload URL."`
}

// PartTarget is the destination of one part. Parts are numbered from 1.
type PartTarget struct {
	Number int    `json:"number" required:"true"`
	URL    string `json:"url" required:"true" doc:"Presigned UploadPart URL."`
}
