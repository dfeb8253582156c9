//go:build integration

package wait

import "time"

// Timeout bounds a wait. It allows for an emulated guest to boot or for OpenTofu to apply.
const Timeout = 2 * time.Minute
