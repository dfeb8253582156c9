package storetest

import (
	"context"
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/kernel/store"
)

// ErrCrashed is returned by a [FaultyStore] after a simulated crash.
var ErrCrashed = errors.New("simulated crash")

// FaultyStore simulates a full disk, or a process crash just before or after a chosen commit. It is
// not safe for concurrent use.
type FaultyStore struct {
	store.Store
	// Writes, if positive, counts down the updates until the crash. Durable commits the last of
	// them.
	Writes  int
	Durable bool
	Dead    bool
	Full    bool
	// Commits counts the committed transactions.
	Commits int
	// Written, if set, is called after each commit.
	Written func(store.Reader)
}

// Update implements [store.Store].
func (m *FaultyStore) Update(ctx context.Context, f func(store.Tx) error) error {
	if m.Dead {
		return ErrCrashed
	}
	if m.Full {
		return fmt.Errorf("write: %w", store.ErrFull)
	}
	if m.Writes > 0 {
		m.Writes--
		if m.Writes == 0 {
			m.Dead = true
			if !m.Durable {
				return ErrCrashed
			}
		}
	}
	if err := m.Store.Update(ctx, f); err != nil {
		return err
	}
	m.Commits++
	if m.Written != nil {
		if err := m.Store.View(ctx, func(r store.Reader) error { m.Written(r); return nil }); err != nil {
			return err
		}
	}
	if m.Dead {
		return ErrCrashed
	}
	return nil
}

// View implements [store.Store].
func (m *FaultyStore) View(ctx context.Context, f func(store.Reader) error) error {
	if m.Dead {
		return ErrCrashed
	}
	return m.Store.View(ctx, f)
}
