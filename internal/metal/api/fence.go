package api

import (
	"context"
	"net/http"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/moby/locker"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

// maxFences is far above the number of fences that can be in use at a time.
const maxFences = 4096

// FenceParam holds the header [metalv1.FenceHeader].
type FenceParam struct {
	Fence string `header:"X-Fence" maxLength:"64" doc:"A random value. A change that carries one is refused unless the last read that carried one had the same."`
}

// FencedVM holds the parameters of a VM route that takes a fence.
type FencedVM struct {
	VMPath
	FenceParam
}

// fencedInput is the input of a route that takes a fence. subject names what the fence protects.
type fencedInput interface {
	fence() (subject, value string)
}

func (p FenceParam) fence() (subject, value string) { return "host", p.Fence }
func (p FencedVM) fence() (subject, value string)   { return "vms/" + p.ID, p.Fence }

// fences has the current fence of each subject. It need not be durable or complete, because a change
// whose fence has been forgotten is refused.
type fences struct {
	// changing is locked for a subject while a change to it runs.
	changing *locker.Locker
	current  *lru.Cache[string, currentFence]
}

type currentFence struct {
	value  string
	usedAt time.Time
}

func newFences() *fences {
	current, _ := lru.New[string, currentFence](maxFences) // it fails only for a size below 1
	return &fences{changing: locker.New(), current: current}
}

// replace makes value the current fence of subject. It waits for a change in progress, so that a read
// that follows sees all that earlier fences will ever do.
func (f *fences) replace(subject, value string) {
	f.changing.Lock(subject)
	defer f.unlock(subject)
	f.current.Add(subject, currentFence{value, time.Now()})
}

// run calls change if value is the current fence of subject, and refuses the request otherwise.
func (f *fences) run(subject, value string, change func() error) error {
	f.changing.Lock(subject)
	defer f.unlock(subject)
	current, _ := f.current.Get(subject)
	if current.value != value || time.Since(current.usedAt) >= metalv1.FenceLifetime {
		return &rest.Problem{
			Status: http.StatusConflict, Reason: metalv1.CodeStaleFence,
			Message: "the request's fence has been replaced or has expired; read the current state and try again",
		}
	}
	f.current.Add(subject, currentFence{value, time.Now()})
	return change()
}

func (f *fences) unlock(subject string) {
	_ = f.changing.Unlock(subject) // it fails only if subject is not locked
}

// fencedRead makes the fence of a request current, if it has one, before read handles it.
func fencedRead[I fencedInput, O any](f *fences, read func(context.Context, *I) (*O, error)) func(context.Context, *I) (*O, error) {
	return func(ctx context.Context, in *I) (*O, error) {
		if subject, value := (*in).fence(); value != "" {
			f.replace(subject, value)
		}
		return read(ctx, in)
	}
}

// fencedChange refuses a request whose fence is not current, and passes all others to change.
func fencedChange[I fencedInput, O any](f *fences, change func(context.Context, *I) (*O, error)) func(context.Context, *I) (*O, error) {
	return func(ctx context.Context, in *I) (out *O, err error) {
		subject, value := (*in).fence()
		if value == "" {
			return change(ctx, in)
		}
		err = f.run(subject, value, func() (err error) {
			out, err = change(ctx, in)
			return err
		})
		return out, err
	}
}
