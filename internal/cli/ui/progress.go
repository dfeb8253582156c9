package ui

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// Note is a progress message. A terminal shows only warnings, since the status area has the rest.
type Note struct {
	Text    string
	Warning bool
}

// Notef returns an informational note.
func Notef(format string, args ...any) Note { return Note{Text: fmt.Sprintf(format, args...)} }

// Warning returns a warning note.
func Warning(text string) Note { return Note{Text: "! " + text, Warning: true} }

// Model is the state of a long-running operation.
type Model interface {
	// Lines renders the status area.
	Lines(s *Screen, now time.Time) []string
	// Done reports whether the operation has finished, and its error.
	Done() (bool, error)
}

// Update changes a model and describes the change. Updates run one at a time.
type Update func(now time.Time) []Note

// Source sends updates until ctx ends. An error ends [Screen.Follow].
type Source func(ctx context.Context, send func(Update)) error

// RetryWarner returns a function that warns about a retried error, unless it repeats the last one.
func RetryWarner(send func(Update)) func(error) {
	last := ""
	return func(err error) {
		if err.Error() != last {
			last = err.Error()
			send(func(time.Time) []Note { return []Note{Warning(err.Error() + "; retrying")} })
		}
	}
}

// Follow runs the sources and displays m until it is done, a source fails, or ctx ends.
func (s *Screen) Follow(ctx context.Context, now func() time.Time, m Model, sources ...Source) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	updates := make(chan Update)
	send := func(u Update) {
		select {
		case updates <- u:
		case <-ctx.Done():
		}
	}
	for _, source := range sources {
		wg.Go(func() {
			if err := source(ctx, send); err != nil {
				cancel(err)
			}
		})
	}
	start := now()
	frames := time.Tick(frameInterval)
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-frames:
			s.Draw(m.Lines(s, now()))
		case update := <-updates:
			for _, note := range update(now()) {
				if !s.IsTerminal() {
					s.Println(fmt.Sprintf("%7s  %s", Elapsed(now().Sub(start)), note.Text))
				} else if note.Warning {
					s.Println(s.Paint(Red, note.Text))
				}
			}
		}
		if done, err := m.Done(); done {
			s.Draw(m.Lines(s, now()))
			return err
		}
	}
}
