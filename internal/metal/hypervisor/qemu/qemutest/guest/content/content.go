// Package content generates the same test data in the guest and on the host.
package content

import (
	"encoding/binary"
	"io"
	"math/rand/v2"
)

// Of returns an infinite pseudorandom stream determined by seed.
func Of(seed uint64) io.Reader {
	var key [32]byte
	binary.LittleEndian.PutUint64(key[:], seed)
	return rand.NewChaCha8(key)
}
