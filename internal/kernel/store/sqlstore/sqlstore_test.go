package sqlstore

import (
	"testing"
	"time"
)

func TestUnusedRevision(t *testing.T) {
	const backup, commitsPerSecond = 100, 100_000
	now := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	issued := int64(backup)
	for range 5 {
		issued = UnusedRevision(issued, now) + commitsPerSecond
		now = now.Add(time.Second)
	}
	if got := UnusedRevision(backup, now); got <= issued {
		t.Errorf("a restored store continues at %d, but %d was issued", got, issued)
	}
	if got := UnusedRevision(issued, time.Unix(0, 0)); got <= issued+commitsPerSecond {
		t.Errorf("with a wrong clock, the store skips only from %d to %d", issued, got)
	}
}
