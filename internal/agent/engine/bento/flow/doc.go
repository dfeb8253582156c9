// Package flow follows each message through a Bento pipeline, and stores the ones that must wait.
//
//	input -> Gate -> processors -> checkpoint -> output
//	          |
//	   buffer, dead letters
//
// The [Gate] is a Bento buffer plugin, because that is the one place where a plugin sees both a message
// and its acknowledgment. It puts a ticket in each message's context. A [Checkpoint] is a processor in
// front of each output, which notes on the ticket that the message got there, and with which error.
// When the acknowledgment returns, the ticket tells a delivery from a filter and from a failure.
//
// Without a buffer or dead letters, the gate passes messages and acknowledgments through unchanged.
// With either, it retries failed messages itself. It keeps them as they were before the processors, so
// that a corrected pipeline can process them again. Bento's fallback output could keep only the result.
package flow
