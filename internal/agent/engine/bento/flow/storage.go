package flow

import (
	"encoding/json"
	"errors"
	"sync"
	"time"

	"github.com/warpstreamlabs/bento/public/service"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/streamstate"
)

// storageRetry is the delay before a failed disk operation is repeated.
const storageRetry = time.Second

// operation is a use of a disk that can fail.
type operation int

const (
	storingDeadLetter operation = iota
	writingBuffer
	readingBuffer
	trimmingBuffer
	drainingOldBuffer
	numOperations
)

// storageFaults holds the result of the latest operation of each kind.
type storageFaults struct {
	mu     sync.Mutex
	latest [numOperations]*Fault
}

func (s *storageFaults) set(op operation, stage string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.latest[op] = nil
	if err != nil {
		s.latest[op] = &Fault{Code: hubv1.CodeComponentFailing, Stage: stage, Cause: err.Error()}
	}
	if op == writingBuffer && errors.Is(err, streamstate.ErrDiskFull) {
		s.latest[op].Code = hubv1.CodeBufferFull
	}
}

func (s *storageFaults) has(op operation) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.latest[op] != nil
}

func (s *storageFaults) first() *Fault {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.latest {
		if f != nil {
			return f
		}
	}
	return nil
}

// errorKey is the metadata key that holds the error of an input's processor while the message is stored.
// Without it, a message that was never masked, for example, would come back as a good one.
const errorKey = "freehold_error"

func (g *Gate) saveError(m *service.Message) {
	if err := m.GetError(); err != nil {
		m.MetaSetMut(errorKey, g.observer.ErrorText(err.Error()))
	}
}

func restoreError(m *service.Message) {
	text, ok := m.MetaGet(errorKey)
	if !ok {
		return
	}
	m.MetaDelete(errorKey)
	if m.GetError() == nil {
		m.SetError(errors.New(text))
	}
}

func (g *Gate) toStored(m *service.Message) streamstate.Message {
	g.saveError(m)
	stored := streamstate.Message{Metadata: map[string]any{}}
	stored.Content, _ = m.AsBytes() // never fails
	_ = m.MetaWalkMut(func(key string, value any) error {
		stored.Metadata[key] = storable(value)
		return nil
	})
	return stored
}

// storable converts the numbers in a metadata value to the types that keep their meaning in storage.
func storable(value any) any {
	switch v := value.(type) {
	case int:
		return int64(v)
	case json.Number:
		if n, err := v.Int64(); err == nil {
			return n
		}
		f, _ := v.Float64() // infinite if it is out of range
		return f
	case []any:
		list := make([]any, len(v))
		for i, element := range v {
			list[i] = storable(element)
		}
		return list
	case map[string]any:
		object := make(map[string]any, len(v))
		for key, element := range v {
			object[key] = storable(element)
		}
		return object
	}
	return value
}

func fromStored(messages []streamstate.Message) service.MessageBatch {
	batch := make(service.MessageBatch, len(messages))
	for i, stored := range messages {
		batch[i] = service.NewMessage(stored.Content)
		for key, value := range stored.Metadata {
			batch[i].MetaSetMut(key, value)
		}
		restoreError(batch[i])
	}
	return batch
}
