package bubble

import (
	"sync"
	"testing"
	"time"
)

// With -race and plain synctest.Test, this crashes Go 1.26.
func TestConcurrentExpiredTimers(t *testing.T) {
	Test(t, func(*testing.T) {
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				for range 50_000 {
					<-time.After(0)
				}
			})
		}
		wg.Wait()
	})
}
