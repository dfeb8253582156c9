package talosim

import (
	"context"
	"crypto/rand"
	"encoding/base32"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// Retention limits for one boot. maxLogLines applies to each service.
const (
	maxEvents   = 256
	maxLogLines = 200
)

type event struct {
	id    string
	actor string
	at    time.Time
	data  *anypb.Any
}

// newEventID returns an ID in the Talos format: a 4-byte timestamp and 8 random bytes, in base32.
func newEventID() string {
	var b [12]byte
	binary.BigEndian.PutUint32(b[:4], uint32(time.Now().Unix()))
	rand.Read(b[4:])
	return base32.NewEncoding("0123456789abcdefghijklmnopqrstuv").WithPadding(base32.NoPadding).EncodeToString(b[:])
}

// emit publishes an event. actor identifies the API call that caused it, if any.
func (s *session) emit(actor string, payload proto.Message) {
	data, err := anypb.New(payload)
	if err != nil {
		return
	}
	// Talos uses a nonstandard type URL prefix.
	data.TypeUrl = "talos/runtime/" + string(payload.ProtoReflect().Descriptor().FullName())
	s.events.add(event{id: newEventID(), actor: actor, at: time.Now(), data: data})
}

// logf appends a line to a service's log.
func (s *session) logf(service, format string, args ...any) {
	timestamp := s.m.now().UTC().Format("2006/01/02 15:04:05.000000")
	s.logs.open(service).add(timestamp + " " + fmt.Sprintf(format, args...) + "\n")
	if service == "machined" {
		s.kmsgf("[talos] "+format, args...)
	}
}

// kmsgf adds a line to the kernel log, as a process does by writing to /dev/kmsg.
func (s *session) kmsgf(format string, args ...any) {
	timestamp := s.m.now().UTC().Format(time.RFC3339Nano)
	s.logs.open("kernel").add("user: warning: [" + timestamp + "]: " + fmt.Sprintf(format, args...) + "\n")
}

// ring retains the last limit entries of a sequence that is numbered from 0.
type ring[T any] struct {
	limit  int
	notify notifier

	mu      sync.Mutex
	first   int // sequence number of entries[0]
	entries []T
	closed  bool
}

func (r *ring[T]) add(entry T) {
	r.mu.Lock()
	r.entries = append(r.entries, entry)
	if len(r.entries) > r.limit {
		r.first++
		r.entries = r.entries[1:]
	}
	r.mu.Unlock()
	r.notify.broadcast()
}

func (r *ring[T]) close() {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	r.notify.broadcast()
}

// since returns the retained entries from sequence number n, and the next sequence number.
func (r *ring[T]) since(n int) (entries []T, next int, closed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.entries[max(n-r.first, 0):]), r.first + len(r.entries), r.closed
}

// follow calls f for each entry from sequence number n until the ring is closed or ctx is canceled. A ring that was
// closed first is read to its end, because a machine that shuts down cancels its streams right after it closes its rings.
func (r *ring[T]) follow(ctx context.Context, n int, f func(T) error) error {
	for {
		changed := r.notify.wait()
		canceled := ctx.Err()
		entries, next, closed := r.since(n)
		for _, entry := range entries {
			if err := f(entry); err != nil {
				return err
			}
		}
		if closed {
			return nil
		}
		if canceled != nil {
			return canceled
		}
		n = next
		await(ctx, changed)
	}
}

// serviceLogs holds the recent log lines of each service.
type serviceLogs struct {
	mu     sync.Mutex
	rings  map[string]*ring[string]
	closed bool
}

// open returns a service's log, creating it if necessary.
func (l *serviceLogs) open(service string) *ring[string] {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.rings[service] == nil {
		l.rings[service] = &ring[string]{limit: maxLogLines, closed: l.closed}
	}
	return l.rings[service]
}

func (l *serviceLogs) has(service string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.rings[service] != nil
}

func (l *serviceLogs) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	for _, r := range l.rings {
		r.close()
	}
}
