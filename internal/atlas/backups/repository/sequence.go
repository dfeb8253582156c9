package repository

import (
	"context"
	"errors"
	"strconv"

	"freehold.dev/freehold/internal/kernel/blob"
)

const sequenceName = "sequence"

// Sequence returns the number that SetSequence has stored, or 0 if it is missing or malformed.
func (r *Repository) Sequence(ctx context.Context) (int64, error) {
	const maxDigits = 18 // leaves room to increment it
	data, err := r.get(ctx, r.key(sequenceName), maxDigits, nil)
	if err != nil && !errors.Is(err, blob.ErrNotFound) {
		return 0, err
	}
	n, _ := strconv.ParseInt(string(data), 10, 64)
	return n, nil
}

// SetSequence stores a number with which a server can notice that its database is outdated. Zero removes it.
// Calls must not overlap.
func (r *Repository) SetSequence(ctx context.Context, n int64) error {
	if n == 0 {
		return r.remove(ctx, r.key(sequenceName))
	}
	return r.put(ctx, r.key(sequenceName), strconv.AppendInt(nil, n, 10))
}
