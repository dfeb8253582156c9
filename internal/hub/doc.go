// Package hub defines the Hub's stored records and state machines. It does no I/O; package ledger
// persists the records.
//
// Each accepted mutation of a stream creates an intent, which the API calls an operation. The hub
// makes attempts to deliver the intent to the stream's node. The intent converges when the node
// reports the desired state.
package hub
