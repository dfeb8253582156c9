package agent

import (
	"context"
	"slices"

	"freehold.dev/freehold/internal/kernel/store"
)

// Adoptable returns the start effects of the runs that the previous boot left behind. The caller
// reports each one that it finds to [Core.Adopted], and kills the remaining [Core.Leftovers].
func (c *Core) Adoptable() []Effect {
	c.mu.Lock()
	defer c.mu.Unlock()
	var effects []Effect
	for _, id := range c.passOrder() {
		s := c.streams[id]
		if run := s.rec.LastRun; run != nil && slices.Contains(c.leftovers, run.Token) {
			if content, err := c.readCached(context.Background(), &run.Target); err == nil {
				e := c.effect(EffectStart, s, run.Token, &run.Target)
				e.Content = content
				effects = append(effects, e)
			}
		}
	}
	return effects
}

// Adopted makes a run from [Core.Adoptable] the stream's active run. Report its events as for a run
// that has just started. If it was stopped, report that to [Core.Ended], not [Core.Completed].
func (c *Core) Adopted(_ context.Context, id, token string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[id]
	if s == nil || s.rec.LastRun == nil || s.rec.LastRun.Token != token || !slices.Contains(c.leftovers, token) {
		return
	}
	c.leftovers = slices.DeleteFunc(c.leftovers, func(t string) bool { return t == token })
	target := s.rec.LastRun.Target
	s.run = &activeRun{
		token: token, target: target, engine: c.contents[target.content()], phase: starting, adopted: true,
		deadline: c.config.Now().Add(c.timing.ReadyWithin),
	}
	s.starts++
}

// Stopping records that a run is being stopped, even if this boot issued no [EffectStop] for it: an
// earlier agent or a signal may have asked for the stop. Its exit is then neither a failure nor a
// completion.
func (c *Core) Stopping(ctx context.Context, id, token string) {
	c.updateRun(ctx, id, token, func(s *stream) {
		if s.run.phase != stopping {
			s.run.phase, s.run.stoppedAt = stopping, c.config.Now()
			s.interruptActions()
		}
	})
}

// ExitSaved reports whether a run's exit has been stored, that is, whether its token is gone from the
// stream's saved list of runs.
func (c *Core) ExitSaved(id, token string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[id]
	return s == nil || !slices.Contains(s.saved.Runs, token)
}

// readCached returns the content of t's config.
func (c *Core) readCached(ctx context.Context, t *Target) (out string, err error) {
	err = c.config.Store.View(ctx, func(r store.Reader) error {
		content, err := readContent(r, t.content())
		if err == nil {
			out = content.Content
		}
		return err
	})
	return out, err
}
