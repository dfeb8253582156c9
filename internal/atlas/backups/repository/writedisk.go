package repository

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"sync"

	"freehold.dev/freehold/internal/kernel/extent"
)

// diskWriter merges a stream of extents with the parent's disk, one segment at a time.
type diskWriter struct {
	*writer
	disk        Disk
	incremental bool
	// inherited has the parent's segments that have not been opened yet.
	inherited []Segment
	// current is nil between segments.
	current *segmentWriter
}

func (w *writer) writeDisk(ctx context.Context, source DiskSource) (Disk, error) {
	old, found := w.parent.Disk(source.Name)
	if source.Incremental && (!found || old.Size > source.Size) {
		return Disk{}, fmt.Errorf("%w: it lacks the disk, or has a larger one", ErrBadParent)
	}
	d := &diskWriter{writer: w, disk: Disk{Name: source.Name, Size: source.Size}, incremental: source.Incremental, inherited: old.Segments}
	defer func() {
		if d.current != nil {
			d.current.reader.close()
		}
	}()
	var end int64
	for e, err := range source.Extents {
		if err == nil {
			err = w.repo.checkExtent(e, end, source.Size)
		}
		if err == nil {
			err = d.write(ctx, e)
		}
		if err != nil {
			return Disk{}, err
		}
		end = e.End()
		w.reached(end / w.repo.blockSize)
	}
	if err := d.advance(ctx, math.MaxInt64, d.incremental); err != nil {
		return Disk{}, err
	}
	return d.disk, nil
}

func (g geometry) checkExtent(e extent.Extent, previousEnd, size int64) error {
	aligned := e.Offset%g.blockSize == 0 && e.Length%g.blockSize == 0
	inOrder := e.Offset >= previousEnd && e.Length > 0 && e.Length <= size-e.Offset
	complete := e.Data == nil || int64(len(e.Data)) == e.Length
	if !aligned || !inOrder || !complete {
		return fmt.Errorf("%w: extent of %d bytes at offset %d", extent.ErrMalformed, e.Length, e.Offset)
	}
	return nil
}

func (d *diskWriter) write(ctx context.Context, e extent.Extent) error {
	first := e.Offset / d.repo.blockSize
	if err := d.advance(ctx, first, d.incremental); err != nil {
		return err
	}
	for i, sum := range d.repo.hashBlocks(e.Data) {
		if sum == (hash{}) {
			continue
		}
		number := first + int64(i)
		err := d.advance(ctx, number, false)
		if err == nil && d.current == nil {
			err = d.open(ctx, number/d.repo.segmentBlocks)
		}
		if err == nil {
			err = d.current.write(ctx, number, d.repo.slots(e.Data, i, 1), sum)
		}
		if err != nil {
			return err
		}
	}
	return d.advance(ctx, e.End()/d.repo.blockSize, false)
}

// hashBlocks returns the hash of each block, or the zero value for a block of zeros.
func (g geometry) hashBlocks(data []byte) []hash {
	sums := make([]hash, int64(len(data))/g.blockSize)
	hashFrom := func(first int) {
		for i := first; i < len(sums); i += workers {
			b := g.slots(data, i, 1)
			isZero := b[0] == 0 && bytes.Equal(b[1:], b[:len(b)-1])
			if !isZero {
				sums[i] = hashOf(b)
			}
		}
	}
	var helpers sync.WaitGroup
	for first := 1; first < min(workers, len(sums)); first++ {
		helpers.Go(func() { hashFrom(first) })
	}
	hashFrom(0)
	helpers.Wait()
	return sums
}

// advance keeps or drops the parent's remaining blocks before end, and finishes the segments on the way.
func (d *diskWriter) advance(ctx context.Context, end int64, keep bool) error {
	for ctx.Err() == nil {
		if d.current == nil {
			if len(d.inherited) == 0 || d.inherited[0].Number*d.repo.segmentBlocks >= end {
				return nil
			}
			if err := d.open(ctx, d.inherited[0].Number); err != nil {
				return err
			}
		}
		if err := d.current.advance(ctx, end, keep); err != nil {
			return err
		}
		if end/d.repo.segmentBlocks == d.current.segment.Number {
			return nil
		}
		if err := d.current.finish(ctx, &d.disk); err != nil {
			return err
		}
		d.current = nil
	}
	return ctx.Err()
}

func (d *diskWriter) open(ctx context.Context, number int64) error {
	if len(d.inherited) == 0 || d.inherited[0].Number != number {
		d.current = d.newSegmentWriter(ctx, Segment{Number: number}, index{})
		return nil
	}
	x, err := d.repo.readIndex(ctx, d.parent.ID, d.inherited[0])
	if err != nil {
		return blameParent(err)
	}
	for _, p := range x.packs() {
		if !d.present.has(p.Name) {
			return blameParent(d.repo.explainMissing(ctx, d.parent.ID, d.repo.objectKey(d.parent.Series, p.Name)))
		}
	}
	d.current = d.newSegmentWriter(ctx, d.inherited[0], x)
	d.inherited = d.inherited[1:]
	return nil
}
