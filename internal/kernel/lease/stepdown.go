package lease

import (
	"sync"
	"time"
)

const (
	// stepDownPause is the minimum time between two step-downs, so that work gets done even if every process wants to step down.
	stepDownPause = 30 * time.Second
	// lonePause applies instead if no other process took over the last time.
	lonePause = 5 * time.Minute
)

// StepDowns limits how often a process ends its term so that another can lead. The zero value is ready for use.
// It is safe for concurrent use.
type StepDowns struct {
	mu sync.Mutex
	// at and epoch describe the last step-down.
	at    time.Time
	epoch int64
}

// Allow reports whether the term with the given epoch may end now, and if so, records that it does.
func (s *StepDowns) Allow(epoch int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	pause := stepDownPause
	if epoch == s.epoch+1 {
		pause = lonePause
	}
	if time.Since(s.at) < pause {
		return false
	}
	s.at = time.Now()
	s.epoch = epoch
	return true
}
