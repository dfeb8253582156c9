package tofu

import (
	"bytes"
	"crypto/md5"
	"encoding/base64"
	"encoding/json"
	"fmt"
)

// Envelope is the plaintext metadata of an encrypted state.
type Envelope struct {
	Serial  int64
	Lineage string
}

// ReadEnvelope parses an encrypted state. It returns ErrNotEncrypted for anything else, including a
// body with extra plaintext fields.
func ReadEnvelope(body []byte) (Envelope, error) {
	var v struct {
		Serial  *int64                     `json:"serial"`
		Lineage string                     `json:"lineage"`
		Meta    map[string]json.RawMessage `json:"meta"`
		Data    []byte                     `json:"encrypted_data"`
		Version string                     `json:"encryption_version"`
	}
	d := json.NewDecoder(bytes.NewReader(body))
	d.DisallowUnknownFields()
	err := d.Decode(&v)
	complete := len(v.Data) > 0 && len(v.Meta) > 0 && v.Serial != nil
	if err != nil || d.More() || !complete {
		return Envelope{}, fmt.Errorf("%w: OpenTofu state encryption must be enforced", ErrNotEncrypted)
	}
	return Envelope{Serial: *v.Serial, Lineage: v.Lineage}, nil
}

// ContentMD5 returns the Content-MD5 header value for body.
func ContentMD5(body []byte) string {
	sum := md5.Sum(body)
	return base64.StdEncoding.EncodeToString(sum[:])
}
