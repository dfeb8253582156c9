package repository

import (
	"context"
	"fmt"
	"io"
	"sync"

	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/panics"
)

// ReadDisk yields the data of a disk; the gaps are zero. It yields only authenticated data, and can end with
// ErrDamaged or ErrNotFound.
func (r *Repository) ReadDisk(ctx context.Context, m *Manifest, name string) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		disk, ok := m.Disk(name)
		if !ok {
			yield(extent.Extent{}, fmt.Errorf("the backup has no disk %q", name))
			return
		}
		for _, s := range disk.Segments {
			more, err := r.readSegment(ctx, m.ID, s, yield)
			if err != nil {
				yield(extent.Extent{}, fmt.Errorf("read disk %s: %w", name, err))
			}
			if !more {
				return
			}
		}
	}
}

func (r *Repository) readSegment(ctx context.Context, owner ID, s Segment, yield func(extent.Extent, error) bool) (more bool, _ error) {
	x, err := r.readIndex(ctx, owner, s)
	if err != nil {
		return false, err
	}
	blocks := liveBlocks(x.packs())
	reader := r.newBlockReader(ctx, owner, blocks)
	defer reader.close()
	for len(blocks) > 0 {
		first, count := blocks[0], 1
		for count < len(blocks) && blocks[count] == (block{first.number + int64(count), first.pack, first.slot + count}) {
			count++
		}
		data, err := reader.read(first, count)
		if err != nil {
			return false, err
		}
		if !yield(extent.Extent{Offset: first.number * r.blockSize, Length: int64(len(data)), Data: data}, nil) {
			return false, nil
		}
		blocks = blocks[count:]
	}
	return true, nil
}

// ReadFile copies a file to w. It writes only authenticated data, and can return ErrDamaged or ErrNotFound.
func (r *Repository) ReadFile(ctx context.Context, m *Manifest, name string, w io.Writer) error {
	file, ok := m.File(name)
	if !ok {
		return fmt.Errorf("the backup has no file %q", name)
	}
	for _, part := range file.Parts {
		data, err := r.readObject(ctx, m.ID, part.Object)
		if err != nil {
			return fmt.Errorf("read file %s: %w", name, err)
		}
		if _, err := w.Write(data); err != nil {
			return fmt.Errorf("copy file %s: %w", name, err)
		}
		r.release(data)
	}
	return nil
}

// blockReader reads blocks in ascending order. It downloads each pack at most once, a little ahead of time.
type blockReader struct {
	repo    *Repository
	owner   ID
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
	// waiting is sorted by first block.
	waiting []*download
	started map[*pack]*download
}

type download struct {
	pack        *pack
	first, last int64
	done        chan struct{}
	data        []byte
	err         error
}

func (r *Repository) newBlockReader(ctx context.Context, owner ID, blocks []block) *blockReader {
	ctx, cancel := context.WithCancel(ctx)
	reader := &blockReader{repo: r, owner: owner, ctx: ctx, cancel: cancel, started: map[*pack]*download{}}
	downloads := map[*pack]*download{}
	for _, b := range blocks {
		if downloads[b.pack] == nil {
			downloads[b.pack] = &download{pack: b.pack, first: b.number, done: make(chan struct{})}
			reader.waiting = append(reader.waiting, downloads[b.pack])
		}
		downloads[b.pack].last = b.number
	}
	return reader
}

// read returns count blocks of one pack, which are valid until the next call. Calls may skip blocks.
func (r *blockReader) read(first block, count int) ([]byte, error) {
	r.seek(first.number)
	d := r.started[first.pack]
	<-d.done
	if d.err != nil {
		return nil, d.err
	}
	return r.repo.slots(d.data, first.slot, count), nil
}

// seek releases the packs that end before a block, and starts to download those around and just after it.
func (r *blockReader) seek(number int64) {
	ahead := 0
	for p, d := range r.started {
		if d.last < number {
			<-d.done
			r.repo.release(d.data)
			d.data = nil
			delete(r.started, p)
		} else if d.first > number {
			ahead++
		}
	}
	for len(r.waiting) > 0 && ahead < workers {
		d := r.waiting[0]
		r.waiting = r.waiting[1:]
		if d.last >= number {
			r.start(d)
		}
		if d.first > number {
			ahead++
		}
	}
}

func (r *blockReader) start(d *download) {
	r.started[d.pack] = d
	r.running.Go(func() {
		defer close(d.done)
		d.err = panics.Catch(func() (err error) {
			d.data, err = r.repo.readPack(r.ctx, r.owner, d.pack)
			return err
		})
	})
}

func (r *blockReader) close() {
	r.cancel()
	r.running.Wait()
	for _, d := range r.started {
		r.repo.release(d.data)
	}
	clear(r.started)
}
