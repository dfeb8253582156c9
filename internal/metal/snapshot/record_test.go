package snapshot

import (
	"encoding/json"
	"testing"
)

// The record embeds API types. If their keys change, the base directory needs a new format version.
func TestStoredArtifactFormat(t *testing.T) {
	const stored = `{"name":"rootfs","sha256":"ab","size_bytes":9,"stored_size_bytes":8,` +
		`"upload":{"name":"rootfs","upload_id":"u","part_size_bytes":5,"parts":[{"number":1,"url":"p"}],"complete_url":"c"},` +
		`"parts":[{"number":1,"etag":"e","size_bytes":5}],"completed":false}`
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
