package repository

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
)

// segmentWriter turns the parent's index of a segment into that of the new backup, in block order.
type segmentWriter struct {
	*writer
	segment Segment
	index   index
	changed bool
	// old has the parent's blocks that have not been reached yet.
	old     []block
	retired map[*pack]bool
	// reader reads the retired packs.
	reader *blockReader
	layer  layer
	// pending is the content of the layer's last pack, or nil if that is being uploaded.
	pending []byte
}

func (w *writer) newSegmentWriter(ctx context.Context, segment Segment, x index) *segmentWriter {
	retired := x.toRetire(w.repo.layerLimit(segment.Number))
	reader := w.repo.newBlockReader(ctx, w.parent.ID, liveBlocks(slices.Collect(maps.Keys(retired))))
	return &segmentWriter{writer: w, segment: segment, index: x, old: liveBlocks(x.packs()), retired: retired, reader: reader}
}

// advance keeps or drops the parent's remaining blocks before end.
func (s *segmentWriter) advance(ctx context.Context, end int64, keep bool) error {
	for ; len(s.old) > 0 && s.old[0].number < end; s.old = s.old[1:] {
		b := s.old[0]
		s.reached(b.number)
		switch {
		case !keep:
			s.drop(b)
		case s.retired[b.pack]:
			data, err := s.reader.read(b, 1)
			if err != nil {
				return blameParent(err)
			}
			s.drop(b)
			if err := s.add(ctx, b.number, data, b.pack.hash(b.slot)); err != nil {
				return err
			}
		}
	}
	return nil
}

// write sets the block up to which the writer has advanced.
func (s *segmentWriter) write(ctx context.Context, number int64, data []byte, sum hash) error {
	if len(s.old) > 0 && s.old[0].number == number {
		b := s.old[0]
		s.old = s.old[1:]
		if b.pack.hash(b.slot) == sum && !s.retired[b.pack] {
			return nil
		}
		s.drop(b)
	}
	return s.add(ctx, number, data, sum)
}

func (s *segmentWriter) drop(b block) {
	b.pack.Blocks[b.slot] = stale
	s.changed = true
}

func (s *segmentWriter) add(ctx context.Context, number int64, data []byte, sum hash) error {
	if s.pending == nil {
		s.pending = s.repo.buffer()
		s.layer = append(s.layer, &pack{})
	}
	p := s.layer[len(s.layer)-1]
	p.Blocks = append(p.Blocks, number)
	p.Hashes = append(p.Hashes, sum[:]...)
	s.pending = append(s.pending, data...)
	s.changed = true
	if len(p.Blocks) < s.repo.packBlocks {
		return nil
	}
	return s.flush(ctx)
}

func (s *segmentWriter) flush(ctx context.Context) error {
	data := s.pending
	if data == nil {
		return nil
	}
	s.pending = nil
	return s.upload(ctx, &s.layer[len(s.layer)-1].Object, data)
}

// finish stores the segment and adds it to disk, unless it is empty.
func (s *segmentWriter) finish(ctx context.Context, disk *Disk) error {
	s.reader.close()
	if err := s.flush(ctx); err != nil {
		return err
	}
	if err := s.uploads.Wait(); err != nil {
		return err
	}
	s.index.Layers = append(s.index.Layers, s.layer)
	s.index.prune()
	if len(s.index.Layers) == 0 {
		return nil
	}
	if s.changed {
		if err := s.storeIndex(ctx); err != nil {
			return fmt.Errorf("store index: %w", err)
		}
	}
	disk.Segments = append(disk.Segments, s.segment)
	disk.DataBytes += int64(countLive(s.index.packs()...)) * s.repo.blockSize
	return nil
}

func (s *segmentWriter) storeIndex(ctx context.Context) error {
	data, err := json.Marshal(s.index)
	if err != nil {
		return err
	}
	if err := s.upload(ctx, &s.segment.Object, data); err != nil {
		return err
	}
	return s.uploads.Wait()
}
