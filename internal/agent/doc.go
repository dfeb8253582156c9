// Package agent runs a node's streams. It accepts desired state from the hub, applies it through
// engines and reports the observed state. Accepted streams keep running while the hub is
// unreachable and resume after a reboot.
//
// [Core] is the state machine and has no goroutines. [Run] connects it to the hub, the engines and
// the stream logs.
package agent
