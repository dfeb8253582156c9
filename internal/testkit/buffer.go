package testkit

import (
	"bytes"
	"sync"
)

// Buffer collects output that a test reads while it is being written. The zero value is empty.
type Buffer struct {
	mu  sync.Mutex
	buf bytes.Buffer // Not embedded: io.Copy would bypass the lock through ReadFrom.
}

// Write appends p. It never fails.
func (b *Buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

// String returns everything that has been written so far.
func (b *Buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}
