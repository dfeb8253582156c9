package reconcile

import (
	"fmt"
	"strings"
	"time"
)

// stuckAfter is how long keys may be queued while no reconcile starts or finishes.
const stuckAfter = 5 * time.Minute

// Health describes the queue depth. It returns an error if a controller has queued keys but makes
// no progress.
func (m *Manager) Health() (string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	waiting := 0
	var stuck []string
	for _, r := range m.runners {
		n := r.queue.Len()
		waiting += n
		if active := r.lastActive.Load(); n > 0 && active > 0 && time.Since(time.Unix(active, 0)) > stuckAfter {
			stuck = append(stuck, r.Name)
		}
	}
	if len(stuck) > 0 {
		return "", fmt.Errorf("controllers made no progress for %s: %s", stuckAfter, strings.Join(stuck, ", "))
	}
	return fmt.Sprintf("%d controllers, %d keys queued", len(m.runners), waiting), nil
}
