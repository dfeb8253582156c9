package hub

// Flow accounts for the messages of a pipeline since its engine started. It counts messages as the
// inputs received them, so splitting, merging and fanning out do not change the figures.
type Flow struct {
	Received      int64   `json:"received" doc:"Messages that the inputs received."`
	Delivered     int64   `json:"delivered" doc:"Messages that the output accepted without an unhandled error."`
	Filtered      int64   `json:"filtered" doc:"Messages that the config dropped on purpose."`
	Failed        int64   `json:"failed" doc:"Messages that were rejected, became dead letters, or reached the output with an unhandled error. A message that its source sends again counts again."`
	InFlight      int64   `json:"in_flight" doc:"Messages that are being processed or written."`
	OldestSeconds float64 `json:"oldest_seconds" doc:"Age of the oldest message that is in flight or in the disk buffer, or 0 if there is none."`
}

// Finished returns the number of messages whose outcome is known.
func (f Flow) Finished() int64 { return f.Delivered + f.Filtered + f.Failed }

// Backlog describes the messages that a node stores on disk for a stream.
type Backlog struct {
	Buffer      QueueDepth `json:"buffer" doc:"Messages that wait in the disk buffer."`
	DeadLetters QueueDepth `json:"dead_letters" doc:"Messages that could not be delivered."`
}

// QueueDepth is the content of a queue on a node's disk.
type QueueDepth struct {
	Messages   int64 `json:"messages" doc:"Number of messages."`
	Bytes      int64 `json:"bytes" doc:"Size of the messages, including their metadata."`
	LimitBytes int64 `json:"limit_bytes,omitempty" doc:"Size at which the queue is full. Unset if the stream is not running or does not use the queue."`
}
