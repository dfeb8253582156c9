package hosts

import (
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reseal reseals the regional CA; see [secrets.Root.Rotate].
func Reseal(tx store.Tx, reseal secrets.Resealer) error { return reseal.Blob(tx, caBlob, caBlob) }
