//go:build !integration

package wait

import "time"

// Timeout bounds a wait. Only a failing test reaches it.
const Timeout = 30 * time.Second
