package atlas

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
)

// RecordKeys signs the records that hosts keep for a server with an older database. A host can replay
// a record, but cannot change it.
type RecordKeys struct {
	// Current is the only key whose signatures are accepted.
	Current []byte
	// Retired are the keys from before each rotation of the root key, which may have leaked. They still
	// sign, so that a server that is restored from before a rotation can verify later records.
	Retired [][]byte
}

// Encode returns a comma-separated list of signatures, a space, and value as JSON.
func (k RecordKeys) Encode(value any) (string, error) {
	data, err := json.Marshal(value)
	if err != nil {
		return "", fmt.Errorf("encode a record for a host: %w", err)
	}
	text := string(data)
	signatures := []string{sign(k.Current, text)}
	for _, key := range k.Retired {
		signatures = append(signatures, sign(key, text))
	}
	return strings.Join(signatures, ",") + " " + text, nil
}

// Decode is the inverse of [RecordKeys.Encode]. It reports false if record is malformed, or if the current
// key has not signed it.
func (k RecordKeys) Decode(record string, value any) bool {
	signatures, text, _ := strings.Cut(record, " ")
	want := []byte(sign(k.Current, text))
	for signature := range strings.SplitSeq(signatures, ",") {
		if hmac.Equal([]byte(signature), want) {
			return json.Unmarshal([]byte(text), value) == nil
		}
	}
	return false
}

// DecodeUnverified is like [RecordKeys.Decode], but accepts any signature. The result is untrusted input.
func DecodeUnverified(record string, value any) bool {
	_, text, _ := strings.Cut(record, " ")
	return json.Unmarshal([]byte(text), value) == nil
}

func sign(key []byte, text string) string {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(text))
	return hex.EncodeToString(mac.Sum(nil))
}
