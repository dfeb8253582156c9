package fleet

import (
	"net/http"
	"strings"
	"sync"
	"time"
)

// slot is the time resolution of the request counts.
const slot = 100 * time.Millisecond

// Traffic counts the fleet's completed requests.
type Traffic struct {
	mu    sync.Mutex
	since time.Time
	slots map[int]int
	total map[string]int
}

// Reset clears the counts.
func (t *Traffic) Reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.since = time.Now()
	t.slots = map[int]int{}
	t.total = map[string]int{}
}

func (t *Traffic) count(kind string, at time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.slots[int(at.Sub(t.since)/slot)]++
	t.total[kind]++
}

// Total returns the number of requests whose last path segment is kind, or of all if kind is empty.
func (t *Traffic) Total(kind string) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	if kind != "" {
		return t.total[kind]
	}
	n := 0
	for _, v := range t.total {
		n += v
	}
	return n
}

// Peak returns the highest number of requests in any one-second window.
func (t *Traffic) Peak() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	peak := 0
	for from := range t.slots {
		sum := 0
		for i := range int(time.Second / slot) {
			sum += t.slots[from+i]
		}
		peak = max(peak, sum)
	}
	return peak
}

// countingTransport counts only requests that got a response, since the others put no load on the
// server.
type countingTransport struct {
	*http.Transport
	traffic *Traffic
}

func (c *countingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := c.Transport.RoundTrip(r)
	if err == nil {
		c.traffic.count(r.URL.Path[strings.LastIndexByte(r.URL.Path, '/')+1:], time.Now())
	}
	return resp, err
}
