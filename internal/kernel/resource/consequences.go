package resource

import (
	"slices"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// consequences lists what a write destroys or interrupts. A deleted object comes first, unless the
// kind's hook describes it.
func (d *Definition[S, T]) consequences(c *Change[S, T]) (list []meta.Consequence, err error) {
	if d.Consequences != nil {
		if list, err = d.Consequences(c); err != nil {
			return nil, err
		}
	}
	if !c.IsDelete() {
		return list, nil
	}
	self := meta.Consequence{Effect: meta.EffectDelete, Kind: d.Kind}
	self.Parent, self.Name = d.Locate(&store.Object{Name: c.Old.Name, Labels: c.Old.Labels})
	if slices.ContainsFunc(list, func(other meta.Consequence) bool { return sameObject(self, other) }) {
		return list, nil
	}
	return slices.Insert(list, 0, self), nil
}

func sameObject(a, b meta.Consequence) bool {
	return a.Kind == b.Kind && a.Parent == b.Parent && a.Name == b.Name
}
