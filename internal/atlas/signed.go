package atlas

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
)

// EncodeSigned returns value as JSON with a signature, for a host to keep. The host can replay the result,
// but cannot change it.
func EncodeSigned(key []byte, value any) (string, error) {
	data, err := json.Marshal(value)
	if err != nil {
		return "", fmt.Errorf("encode a record for a host: %w", err)
	}
	text := string(data)
	return sign(key, text) + " " + text, nil
}

// DecodeSigned is the inverse of [EncodeSigned]. It reports false if record is malformed or has another signer.
func DecodeSigned(key []byte, record string, value any) bool {
	signature, text, _ := strings.Cut(record, " ")
	return hmac.Equal([]byte(signature), []byte(sign(key, text))) && json.Unmarshal([]byte(text), value) == nil
}

// DecodeUnverified is like [DecodeSigned], but accepts any signature. The result is untrusted input.
func DecodeUnverified(record string, value any) bool {
	_, text, _ := strings.Cut(record, " ")
	return json.Unmarshal([]byte(text), value) == nil
}

func sign(key []byte, text string) string {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(text))
	return hex.EncodeToString(mac.Sum(nil))
}
