package workload

import (
	"context"
	"slices"
)

// All is a [Target] that keeps each record on all of its targets, such as the disks of a VM.
type All []Target

// OnDisks returns the target for the boot disk and the named volumes of the test guest.
func OnDisks(guest HTTP, volumes ...string) All {
	all := All{guest}
	for _, name := range volumes {
		all = append(all, HTTP{URL: guest.URL + "/volumes/" + name, Client: guest.Client})
	}
	return all
}

// Write implements [Target].
func (a All) Write(ctx context.Context, number int64) error {
	for _, target := range a {
		if err := target.Write(ctx, number); err != nil {
			return err
		}
	}
	return nil
}

// Stored implements [Target]. It omits the records that any target lacks.
func (a All) Stored(ctx context.Context) ([]int64, error) {
	var common []int64
	for i, target := range a {
		numbers, err := target.Stored(ctx)
		if err != nil {
			return nil, err
		}
		if i > 0 {
			numbers = slices.DeleteFunc(numbers, func(n int64) bool { return !slices.Contains(common, n) })
		}
		common = numbers
	}
	return common, nil
}
