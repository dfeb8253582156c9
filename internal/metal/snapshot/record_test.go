package snapshot

import (
	"encoding/json"
	"testing"
)

// Uploads in progress must resume after an upgrade, so their stored keys cannot change.
func TestStoredArtifactFormat(t *testing.T) {
	const stored = `{"name":"rootfs","sha256":"ab","size_bytes":9,"stored_size_bytes":8,` +
		`"upload":{"Name":"rootfs","UploadID":"u","PartSizeBytes":5,"Parts":[{"Number":1,"URL":"p"}],"CompleteURL":"c"},` +
		`"parts":[{"Number":1,"ETag":"e","SizeBytes":5}],"completed":false}`
	var a artifactState
	if err := json.Unmarshal([]byte(stored), &a); err != nil {
		t.Fatal(err)
	}
	if got, err := json.Marshal(a); err != nil || string(got) != stored {
		t.Errorf("round trip = %s, %v; want %s", got, err, stored)
	}
}

func TestViewHasNoNullParts(t *testing.T) {
	r := &Record{Status: State{Artifacts: []artifactState{{Name: rootfs}}}}
	if view(r).Artifacts[0].Parts == nil {
		t.Error("parts would be encoded as null, want an empty list")
	}
}
