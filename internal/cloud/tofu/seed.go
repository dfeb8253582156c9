package tofu

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"uuid"
)

const (
	keyLength = 32
	// keyProvider is the key of a state's metadata that holds its [derivation].
	keyProvider = "key_provider.pbkdf2.tenant"
)

// derivation holds the parameters from which, with the passphrase, a state's key is derived.
type derivation struct {
	Salt         []byte `json:"salt"`
	Iterations   int    `json:"iterations"`
	HashFunction string `json:"hash_function"`
	KeyLength    int    `json:"key_length"`
}

func (d derivation) cipher(passphrase string) (cipher.AEAD, error) {
	if d.HashFunction != "sha256" || d.Iterations != Iterations || d.KeyLength != keyLength {
		return nil, errors.New("derive state key: unexpected parameters")
	}
	key, err := pbkdf2.Key(sha256.New, passphrase, d.Salt, d.Iterations, d.KeyLength)
	if err != nil {
		return nil, fmt.Errorf("derive state key: %w", err)
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("use state key: %w", err)
	}
	return cipher.NewGCMWithRandomNonce(block) // It prepends the nonce, as OpenTofu does.
}

// NewState returns the first state of a new lineage, encrypted as [Encryption] specifies. resources
// is the list of that name in the state file format, version 4.
func NewState(resources json.RawMessage, passphrase string) ([]byte, error) {
	e := Envelope{Serial: 1, Lineage: uuid.New().String()}
	plain, err := json.Marshal(map[string]any{"version": 4, "serial": e.Serial, "lineage": e.Lineage, "outputs": map[string]any{}, "resources": resources})
	if err != nil {
		return nil, fmt.Errorf("encode state: %w", err)
	}
	return Encrypt(plain, e, passphrase)
}

// Encrypt encrypts a state as [Encryption] specifies.
func Encrypt(plain []byte, e Envelope, passphrase string) ([]byte, error) {
	d := derivation{Salt: make([]byte, 32), Iterations: Iterations, HashFunction: "sha256", KeyLength: keyLength}
	_, _ = rand.Read(d.Salt)
	gcm, err := d.cipher(passphrase)
	if err != nil {
		return nil, err
	}
	parameters, err := json.Marshal(d)
	if err != nil {
		return nil, fmt.Errorf("encode key derivation parameters: %w", err)
	}
	return json.Marshal(map[string]any{
		"serial": e.Serial, "lineage": e.Lineage, "meta": map[string][]byte{keyProvider: parameters},
		"encrypted_data": gcm.Seal(nil, nil, plain, nil), "encryption_version": "v0",
	})
}

// Decrypt returns the plaintext of a state that OpenTofu or [Encrypt] has encrypted.
func Decrypt(body []byte, passphrase string) ([]byte, error) {
	var state struct {
		Meta map[string][]byte `json:"meta"`
		Data []byte            `json:"encrypted_data"`
	}
	var d derivation
	if json.Unmarshal(body, &state) != nil || json.Unmarshal(state.Meta[keyProvider], &d) != nil {
		return nil, ErrNotEncrypted
	}
	gcm, err := d.cipher(passphrase)
	if err != nil {
		return nil, err
	}
	plain, err := gcm.Open(nil, nil, state.Data, nil)
	if err != nil {
		return nil, fmt.Errorf("decrypt state: %w", err)
	}
	return plain, nil
}
