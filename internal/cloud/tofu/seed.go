package tofu

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"fmt"

	"github.com/google/uuid"
)

// NewState returns the first state of a new lineage, encrypted as [Encryption] specifies. resources
// is the list of that name in the state file format, version 4.
func NewState(resources json.RawMessage, passphrase string) ([]byte, error) {
	const keyLength = 32
	lineage := uuid.NewString()
	salt := make([]byte, 32)
	_, _ = rand.Read(salt)
	plain, err := json.Marshal(map[string]any{"version": 4, "serial": 1, "lineage": lineage, "outputs": map[string]any{}, "resources": resources})
	if err != nil {
		return nil, fmt.Errorf("encode state: %w", err)
	}
	key, err := pbkdf2.Key(sha256.New, passphrase, salt, Iterations, keyLength)
	if err != nil {
		return nil, fmt.Errorf("derive state key: %w", err)
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("encrypt state: %w", err)
	}
	gcm, err := cipher.NewGCMWithRandomNonce(block) // It prepends the nonce, as OpenTofu does.
	if err != nil {
		return nil, fmt.Errorf("encrypt state: %w", err)
	}
	derivation, err := json.Marshal(map[string]any{"salt": salt, "iterations": Iterations, "hash_function": "sha256", "key_length": keyLength})
	if err != nil {
		return nil, fmt.Errorf("encode key derivation parameters: %w", err)
	}
	return json.Marshal(map[string]any{
		"serial": 1, "lineage": lineage, "meta": map[string][]byte{"key_provider.pbkdf2.tenant": derivation},
		"encrypted_data": gcm.Seal(nil, nil, plain, nil), "encryption_version": "v0",
	})
}
