package headroom

import (
	"context"
	"errors"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

// fullStore fails each update until file has released need bytes.
type fullStore struct {
	store.Store
	file *File
	need int64
}

func (s fullStore) Update(context.Context, func(store.Tx) error) error {
	if size-s.file.size() < s.need {
		return store.ErrFull
	}
	return nil
}

func TestOnlyAllowedUpdatesUseTheSpace(t *testing.T) {
	file := In(t.TempDir())
	for name, c := range map[string]struct {
		ctx        context.Context
		need, left int64
		want       error
	}{
		"another update":       {t.Context(), 1, size, store.ErrFull},
		"a deletion":           {Allow(t.Context()), portion + 1, size - 2*portion, nil},
		"the disk is not full": {Allow(t.Context()), 0, size, nil},
		"a stop":               {AllowPart(t.Context()), size, size / 4, store.ErrFull},
		"too little space":     {Allow(t.Context()), size + 1, 0, store.ErrFull},
	} {
		if err := file.refill(); err != nil {
			t.Fatal(err)
		}
		err := file.Wrap(fullStore{file: file, need: c.need}).Update(c.ctx, nil)
		if !errors.Is(err, c.want) || file.size() != c.left {
			t.Errorf("%s: error %v with %d bytes left, want %v and %d", name, err, file.size(), c.want, c.left)
		}
	}
}
