package repository

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"freehold.dev/freehold/internal/kernel/blob"
)

// call makes one call of the store, with a deadline.
func call(ctx context.Context, operation, key string, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	err := ctx.Err() // a directory does not check it
	if err == nil {
		err = f(ctx)
	}
	if err != nil {
		return fmt.Errorf("%s %s: %w", operation, key, err)
	}
	return nil
}

func (r *Repository) put(ctx context.Context, key string, data []byte) error {
	return callWithRetries(ctx, "write", key, func(ctx context.Context) error { return r.store.Put(ctx, key, bytes.NewReader(data)) })
}

func (r *Repository) remove(ctx context.Context, key string) error {
	return call(ctx, "delete", key, func(ctx context.Context) error { return r.store.Delete(ctx, key) })
}

// get appends up to limit bytes of a blob to buffer.
func (r *Repository) get(ctx context.Context, key string, limit int64, buffer []byte) ([]byte, error) {
	content := bytes.NewBuffer(buffer)
	err := callWithRetries(ctx, "read", key, func(ctx context.Context) error {
		content.Truncate(len(buffer))
		body, err := r.store.Get(ctx, key)
		if err != nil {
			return err
		}
		defer body.Close()
		_, err = content.ReadFrom(io.LimitReader(body, limit))
		return err
	})
	return content.Bytes(), err
}

func (r *Repository) exists(ctx context.Context, key string) (bool, error) {
	_, err := r.get(ctx, key, 0, nil)
	if errors.Is(err, blob.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// scan limits the time between entries, because a directory can have any number of them.
func (r *Repository) scan(ctx context.Context, dir string, visit func(string, blob.Kind)) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	idle := time.AfterFunc(callTimeout, func() { cancel(context.DeadlineExceeded) })
	defer idle.Stop()
	err := r.store.Scan(ctx, dir, func(name string, kind blob.Kind) {
		idle.Reset(callTimeout)
		visit(name, kind)
	})
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		return fmt.Errorf("list %s: %w", dir, err)
	}
	return nil
}
