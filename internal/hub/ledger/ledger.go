// Package ledger persists the Hub's nodes, streams, intents and config versions by applying the
// state machines of package hub. Its methods run inside the caller's store transaction and have no
// other side effects, so the transaction can be retried.
package ledger

import (
	"crypto/rand"
	"encoding/hex"
	mathrand "math/rand/v2"
	"time"
)

// Config configures a Ledger. All fields are optional.
type Config struct {
	// Now is the clock.
	Now func() time.Time
	// Jitter returns a number in [0, 1) that randomizes retry delays.
	Jitter func() float64
	// NewID returns a unique string of lowercase letters and digits.
	NewID func() string
}

// Ledger reads and writes the Hub's records. It is stateless and safe for concurrent use.
type Ledger struct{ cfg Config }

// New returns a Ledger.
func New(cfg Config) *Ledger {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.Jitter == nil {
		cfg.Jitter = mathrand.Float64
	}
	if cfg.NewID == nil {
		cfg.NewID = randomID
	}
	return &Ledger{cfg}
}

// now returns the current time at the precision that is stored.
func (l *Ledger) now() time.Time { return l.cfg.Now().UTC().Truncate(time.Microsecond) }

func randomID() string {
	var b [10]byte
	_, _ = rand.Read(b[:])
	return hex.EncodeToString(b[:])
}
