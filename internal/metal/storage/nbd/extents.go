package nbd

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"slices"

	"freehold.dev/freehold/internal/kernel/extent"
)

const (
	// maxInFlight is the number of reads or writes that are pipelined.
	maxInFlight = 4
	// maxRead is the most that one request reads.
	maxRead = 1 << 20
	// replyCost is the socket buffer space that Linux needs for a reply with one block.
	replyCost = extent.BlockSize + 4<<10
	// windowSize is how much of the disk is mapped at a time.
	windowSize = 1 << 30

	stateDirty = 1
	stateZero  = 2
)

var errStopped = errors.New("the consumer stopped")

// Disk reads a disk. It is not safe for concurrent use.
type Disk struct {
	// Data provides the content. If it has a dirty bitmap, only the dirty blocks are read.
	Data *Client
	// Maps are asked in order. A block is not read if all of them say that it is zero.
	Maps []*Client
	// SendBuffer, if set, is the size of the server's socket buffer. Unread replies then always fit into it, so
	// the server never waits for this process.
	SendBuffer int

	failure error
}

// Extents reads the disk, which must not exceed size bytes. With a dirty bitmap, it yields exactly the dirty
// blocks. Without one, it omits holes. It can be called again, but keeps failing once it has failed.
func (d *Disk) Extents(size int64) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		if d.failure == nil {
			err := d.newReader(yield).readAll(size)
			if err == nil || errors.Is(err, errStopped) {
				return
			}
			d.failure = err
		}
		yield(extent.Extent{}, d.failure)
	}
}

// mark sets the flags of the blocks from start on that are dirty or, without a bitmap, that may have data.
func (c *Client) mark(start int64, blocks []bool) error {
	end := min(start+int64(len(blocks))*extent.BlockSize, c.size)
	for offset := start; offset < end; {
		// A reply with more than one extent could exceed the send buffer.
		r := &request{command: commandBlockStatus, flags: flagOneExtent, offset: offset, length: end - offset, awaitsPayload: true}
		if err := c.call(r); err != nil {
			return err
		}
		if r.status.Length == 0 {
			return violation("empty block status")
		}
		marked := r.status.State&stateZero == 0
		if c.hasBitmap {
			marked = r.status.State&stateDirty != 0
		}
		next := min(offset+int64(r.status.Length), end)
		if marked {
			for i := (offset - start) / extent.BlockSize; i < blockCount(next-start); i++ {
				blocks[i] = true
			}
		}
		offset = next
	}
	return nil
}

func blockCount(n int64) int64 { return (n + extent.BlockSize - 1) / extent.BlockSize }

// runs yields the ranges of consecutive blocks that have the same flag. The first block is at offset.
func runs(offset int64, blocks []bool) iter.Seq2[extent.Extent, bool] {
	return func(yield func(extent.Extent, bool) bool) {
		for start := 0; start < len(blocks); {
			n := slices.Index(blocks[start:], !blocks[start])
			if n < 0 {
				n = len(blocks) - start
			}
			if !yield(extent.Extent{Offset: offset + int64(start)*extent.BlockSize, Length: int64(n) * extent.BlockSize}, blocks[start]) {
				return
			}
			start += n
		}
	}
}

// reader reads ahead of its consumer.
type reader struct {
	*Disk
	yield func(extent.Extent, error) bool
	// queue holds the reads that have yet to be yielded. They use the buffers in turn.
	queue   []*request
	buffers [][]byte
	reads   int
}

func (d *Disk) newReader(yield func(extent.Extent, error) bool) *reader {
	depth, size := maxInFlight, maxRead
	if d.SendBuffer > 0 {
		blocks := max(d.SendBuffer/replyCost, 1)
		depth = min(depth, blocks)
		size = min(size, blocks/depth*extent.BlockSize)
	}
	return &reader{Disk: d, yield: yield, buffers: slices.Collect(slices.Chunk(make([]byte, depth*size), size))}
}

func (r *reader) readAll(size int64) error {
	if r.Data.size > size {
		return fmt.Errorf("the disk has %d bytes, expected at most %d", r.Data.size, size)
	}
	if r.SendBuffer > 0 && r.SendBuffer < replyCost {
		return fmt.Errorf("the socket buffer has %d bytes; raise the sysctl net.core.wmem_default to %d", r.SendBuffer, maxInFlight*replyCost)
	}
	if err := r.Data.drain(0); err != nil { // left by a consumer that stopped
		return err
	}
	read := r.readSparse
	if r.Data.hasBitmap {
		read = r.readDirty
	}
	for start := int64(0); start < r.Data.size; start += windowSize {
		if err := read(extent.Extent{Offset: start, Length: min(windowSize, r.Data.size-start)}); err != nil {
			return err
		}
	}
	if err := r.deliver(0); err != nil {
		return err
	}
	// The maps of a snapshot that has broken are wrong, but only a read fails.
	return r.Data.call(r.Data.newRead(0, r.buffers[0][:extent.BlockSize]))
}

func (r *reader) readDirty(window extent.Extent) error {
	blocks := make([]bool, blockCount(window.Length))
	if err := r.Data.mark(window.Offset, blocks); err != nil {
		return err
	}
	for run, dirty := range runs(window.Offset, blocks) {
		if !dirty {
			continue
		}
		if err := r.readSparse(run); err != nil {
			return err
		}
	}
	return nil
}

func (r *reader) readSparse(e extent.Extent) (err error) {
	blocks := make([]bool, blockCount(e.Length))
	for _, c := range r.Maps {
		if err := c.mark(e.Offset, blocks); err != nil {
			return err
		}
	}
	for run, hasData := range runs(e.Offset, blocks) {
		if hasData {
			err = r.readData(run)
		} else if r.Data.hasBitmap {
			r.queue = append(r.queue, &request{offset: run.Offset, length: run.Length, done: true})
			err = r.deliver(len(r.buffers))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *reader) readData(e extent.Extent) error {
	size := int64(len(r.buffers[0]))
	for offset := e.Offset; offset < e.End(); offset += size {
		if err := r.deliver(len(r.buffers) - 1); err != nil {
			return err
		}
		r.reads++
		read := r.Data.newRead(offset, r.buffers[r.reads%len(r.buffers)][:min(size, e.End()-offset)])
		r.queue = append(r.queue, read)
		if err := r.Data.send(read); err != nil {
			return err
		}
	}
	return nil
}

func (c *Client) newRead(offset int64, buffer []byte) *request {
	length := min(int64(len(buffer)), c.size-offset)
	clear(buffer[length:]) // the export can end within a block
	return &request{command: commandRead, flags: flagDoNotFragment, offset: offset, length: length, data: buffer, awaitsPayload: true}
}

// deliver yields reads until at most n are queued.
func (r *reader) deliver(n int) error {
	for ; len(r.queue) > n; r.queue = r.queue[1:] {
		read := r.queue[0]
		if err := r.Data.await(read); err != nil {
			return err
		}
		// Zeros that took time to read are yielded too, so that the consumer sees progress.
		for e := range splitAtZeros(extent.Extent{Offset: read.offset, Length: read.length, Data: read.data}) {
			if !r.yield(e, nil) {
				return errStopped
			}
		}
	}
	return nil
}

// splitAtZeros divides e into extents that either have no data or have no block of zeros.
func splitAtZeros(e extent.Extent) iter.Seq[extent.Extent] {
	return func(yield func(extent.Extent) bool) {
		if e.Data == nil {
			yield(e)
			return
		}
		for start := 0; start < len(e.Data); {
			zero := startsWithZeroBlock(e.Data[start:])
			end := start
			for end < len(e.Data) && startsWithZeroBlock(e.Data[end:]) == zero {
				end = min(end+extent.BlockSize, len(e.Data))
			}
			part := extent.Extent{Offset: e.Offset + int64(start), Length: int64(end - start)}
			if !zero {
				part.Data = e.Data[start:end]
			}
			if !yield(part) {
				return
			}
			start = end
		}
	}
}

func startsWithZeroBlock(data []byte) bool {
	n := min(len(data), extent.BlockSize)
	return data[0] == 0 && bytes.Equal(data[:n-1], data[1:n]) // each byte equals the next
}

// Fill writes extents to an export that holds only zeros, and flushes it. It skips blocks of zeros.
func (c *Client) Fill(extents extent.Seq) error {
	for e, err := range extents {
		if err != nil {
			return err
		}
		if e.End() > c.size { // the server would report a lack of space
			return fmt.Errorf("the extent at offset %d exceeds the disk's %d bytes", e.Offset, c.size)
		}
		for part := range splitAtZeros(e) {
			if part.Data == nil {
				continue
			}
			if err := c.drain(maxInFlight - 1); err != nil {
				return err
			}
			if err := c.send(&request{command: commandWrite, offset: part.Offset, length: part.Length, data: part.Data}); err != nil {
				return err
			}
		}
	}
	// A flush covers only the writes that have been acknowledged.
	if err := c.drain(0); err != nil {
		return err
	}
	return c.call(&request{command: commandFlush})
}
