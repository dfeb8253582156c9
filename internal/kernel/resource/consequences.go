package resource

import (
	"fmt"
	"slices"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// Losses lists the objects that a write deletes or wipes.
type Losses []meta.Consequence

// Of returns the losses of one kind, such as "Machine".
func (l Losses) Of(kind string) Losses {
	return slices.DeleteFunc(slices.Clone(l), func(c meta.Consequence) bool { return c.Kind != kind })
}

// consequences lists what a write destroys or interrupts, and returns a conflict if it would destroy
// a protected object.
func (d *Definition[S, T]) consequences(c *Change[S, T]) (list []meta.Consequence, err error) {
	if d.Consequences != nil {
		if list, err = d.Consequences(c); err != nil {
			return nil, err
		}
	}
	if c.IsDelete() {
		// The hook may have described the deleted object more precisely.
		self := d.describeDeletion(c.Old)
		if !slices.ContainsFunc(list, func(other meta.Consequence) bool { return other.Object() == self.Object() }) {
			list = slices.Insert(list, 0, self)
		}
	}
	if !d.SkipCascade {
		if list, err = c.kinds.expand(c.Tx, list); err != nil {
			return nil, err
		}
	}
	return list, c.kinds.refuseProtected(c.Tx, list)
}

// deletionOf describes the deletion of the object with the given stored name and labels.
func (k *Info) deletionOf(name string, labels map[string]string) meta.Consequence {
	c := meta.Consequence{Effect: meta.EffectDelete, Kind: k.Kind, Message: k.Loss}
	c.Parent, c.Name = k.Locate(&store.Object{Name: name, Labels: labels})
	return c
}

// describeDeletion is like [Info.deletionOf], and adds the display name if the kind has one.
func (d *Definition[S, T]) describeDeletion(obj *store.Resource[S, T]) meta.Consequence {
	c := d.deletionOf(obj.Name, obj.Labels)
	if d.DisplayName != "" && d.Summarize != nil {
		var s meta.Summary
		d.Summarize(new(d.Render(obj)), &s)
		c.DisplayName = s.Title
	}
	return c
}

// expand appends to list all objects that are lost together with those in it.
func (r Registry) expand(reader store.Reader, list []meta.Consequence) ([]meta.Consequence, error) {
	listed := map[string]bool{}
	for next := 0; next < len(list); {
		var lost Losses
		for _, c := range list[next:] {
			listed[c.Object()] = listed[c.Object()] || c.Effect.Destructive()
			if c.Effect.Destructive() && c.Effect != meta.EffectAbandon {
				lost = append(lost, c)
			}
		}
		next = len(list)
		for _, kind := range r {
			found, err := kind.cascade(reader, lost)
			if err != nil {
				return nil, fmt.Errorf("find the affected %s: %w", words(kind.Describe().Plural), err)
			}
			for _, c := range found {
				if !listed[c.Object()] {
					listed[c.Object()] = true
					list = append(list, c)
				}
			}
		}
	}
	return list, nil
}

func (d *Definition[S, T]) cascade(r store.Reader, lost Losses) (list []meta.Consequence, err error) {
	if d.Cascade != nil {
		if list, err = d.Cascade(r, lost); err != nil {
			return nil, err
		}
	}
	// Children that users cannot delete are only records of the past.
	if !d.Nested() || !d.Serves(meta.VerbDelete) {
		return list, nil
	}
	for _, parent := range lost.Of(d.Parent.Kind) {
		children, err := r.List(d.query(Ref{Parent: parent.Name}))
		if err != nil {
			return nil, err
		}
		for _, child := range children.Objects {
			list = append(list, d.deletionOf(child.Name, child.Labels))
		}
	}
	return list, nil
}
