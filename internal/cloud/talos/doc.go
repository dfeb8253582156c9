// Package talos generates Talos machine configurations, secrets and client credentials with the
// Talos machinery library. It does no network or file I/O.
package talos
