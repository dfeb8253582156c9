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
	ID               string         `json:"id" doc:"The snapshot's ID, which the host assigns."`
	VirtualMachineID string         `json:"virtual_machine_id" doc:"The ID of the VM that was copied."`
	Status           SnapshotStatus `json:"status" enum:"staged,uploading,completed,failed" doc:"staged means that the copy is only on the host, and completed that every artifact has been uploaded."`
	CreatedAt        time.Time      `json:"created_at" doc:"When the snapshot was taken."`
	ExpiresAt        time.Time      `json:"expires_at" doc:"When the snapshot will be deleted unless it is used again."`
	Frozen           bool           `json:"frozen" doc:"Whether the guest agent flushed and froze the file systems. If not, a snapshot of a running VM lacks unsynced writes."`
	Artifacts        []Artifact     `json:"artifacts" doc:"The snapshot's files."`
	Error            *Fault         `json:"error" doc:"Why staging or uploading failed."`
}

// SnapshotRequest is the request that creates a snapshot.
type SnapshotRequest struct {
	Memory bool `json:"memory" required:"false" doc:"Include the memory of the running VM."`
}

// Artifact is one file of a snapshot.
type Artifact struct {
	Name            string         `json:"name" enum:"rootfs,kernel,initrd,memory" doc:"Which file of the snapshot this is."`
	SizeBytes       int64          `json:"size_bytes" doc:"Uncompressed size."`
	StoredSizeBytes int64          `json:"stored_size_bytes" doc:"Compressed size."`
	SHA256          string         `json:"sha256" doc:"Digest of the uncompressed data."`
	Parts           []ArtifactPart `json:"parts" doc:"Parts that were uploaded."`
	Progress        float64        `json:"progress" doc:"Upload progress, from 0 to 1."`
}

// ArtifactPart is one part of a multipart upload.
type ArtifactPart struct {
	Number    int    `json:"number" doc:"The part's position in the upload, starting at 1."`
	ETag      string `json:"etag" doc:"The ETag that the object store returned for the part."`
	SizeBytes int64  `json:"size_bytes" doc:"The part's size as uploaded."`
}

// SnapshotUpload is the request that uploads a snapshot. It must list every artifact.
type SnapshotUpload struct {
	Artifacts []ArtifactUpload `json:"artifacts" required:"true" doc:"One upload for each artifact of the snapshot."`
}

// ArtifactUpload is an S3 multipart upload that the caller has created for one artifact.
type ArtifactUpload struct {
	Name          string       `json:"name" required:"true" enum:"rootfs,kernel,initrd,memory" doc:"Which file of the snapshot this is."`
	UploadID      string       `json:"upload_id" required:"true" doc:"The ID of the S3 multipart upload. A request with the same ID and part size resumes it."`
	PartSizeBytes int64        `json:"part_size_bytes" required:"true" doc:"The size of each part except the last."`
	Parts         []PartTarget `json:"parts" required:"true" doc:"Parts in ascending order. There must be enough to hold stored_size_bytes."`
	CompleteURL   string       `json:"complete_url" required:"true" doc:"Presigned CompleteMultipartUpload URL."`
}

// PartTarget is the destination of one part. Parts are numbered from 1.
type PartTarget struct {
	Number int    `json:"number" required:"true" doc:"The part's position in the upload, starting at 1."`
	URL    string `json:"url" required:"true" doc:"Presigned UploadPart URL."`
}
