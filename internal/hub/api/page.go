package api

import (
	"context"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type page[T any] struct{ Body meta.Page[T] }

// listPage returns one page of the objects that match q. It calls render in the same view.
func listPage[Spec, Status, T any](
	ctx context.Context, s store.Store, kind store.Type[Spec, Status], q store.Query, in rest.NumberedPage,
	render func(store.Reader, *store.Resource[Spec, Status]) (T, error),
) (*page[T], error) {
	q.Offset, q.Limit = in.Bounds()
	out := &page[T]{}
	err := s.View(ctx, func(r store.Reader) error {
		objects, total, err := kind.List(r, q)
		if err != nil {
			return err
		}
		out.Body = meta.Page[T]{Items: make([]T, len(objects)), Page: in.Page, PageSize: q.Limit, Total: total}
		for i, o := range objects {
			if out.Body.Items[i], err = render(r, o); err != nil {
				return err
			}
		}
		return nil
	})
	return out, err
}
