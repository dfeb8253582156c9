package tail

import (
	"bytes"
	"maps"
	"os"
	"slices"
	"time"
)

const (
	chunkSize = 64 << 10
	// maxLine is the length in bytes at which a line is split.
	maxLine = 16 << 20
)

// span is a range of offsets in a file.
type span struct{ start, end int64 }

// cursor reads one file, whatever its name becomes.
type cursor struct {
	position
	// file is nil until a scan has found the content, and again after a truncation.
	file source
	// info describes the latest file. It is nil if this process has not had the content open.
	info os.FileInfo
	// gone means that the content was not found and is no longer searched for.
	gone bool
	// buffer holds the bytes from Offset on.
	buffer []byte
	// repeat holds the lines that an earlier process left pending.
	repeat []span
	// activeAt is when the file was last opened, rotated or written.
	activeAt time.Time
	// listedAt is when a scan last saw the file in its directory.
	listedAt time.Time
}

func resumeCursor(p position) *cursor {
	c := &cursor{position: p}
	if c.Pending == nil {
		c.Pending = map[int64]int64{}
	}
	for _, start := range slices.Sorted(maps.Keys(p.Pending)) {
		c.repeat = append(c.repeat, span{start, p.Pending[start]})
	}
	return c
}

func (c *cursor) snapshot() position {
	p := c.position
	p.Pending = maps.Clone(p.Pending)
	return p
}

// attach makes c the owner of e, which must be open.
func (c *cursor) attach(e *entry) {
	// The archives of empty files can be identical, so one must not be claimed for all.
	if e.archive != nil && (e.content.Size > 0 || e.archive.Damaged) {
		e.archive.Claimed = true
	}
	e.owner = c
	c.file = e.file
	c.info = e.info
	c.Inode = e.inode()
	c.Seen = e.content
	c.activeAt = time.Now()
}

func (c *cursor) detach() {
	if c.file != nil {
		_ = c.file.Close()
		c.file = nil
	}
}

// searching reports whether c needs a scan to find its content.
func (c *cursor) searching() bool { return c.file == nil && !c.gone }

// refresh extends Seen to the end of the file, or detaches c if the content has been replaced.
func (c *cursor) refresh() error {
	if c.file == nil {
		return nil
	}
	// Check the old fingerprint last, so that a truncation between the two steps is noticed.
	latest, err := c.file.fingerprint()
	if err != nil {
		return ignoreEOF(err)
	}
	intact, err := c.file.startsWith(c.Seen)
	switch {
	case err != nil:
		return err
	case !intact:
		c.detach()
	case latest.Size > c.Seen.Size:
		c.Seen = latest
		c.activeAt = time.Now()
	}
	return nil
}

// read returns nil if the content is unavailable, which the next scan resolves.
func (c *cursor) read(at span) ([]byte, error) {
	if c.file == nil || at.start >= at.end {
		return nil, nil
	}
	data := make([]byte, at.end-at.start)
	if _, err := c.file.ReadAt(data, at.start); err != nil {
		return nil, ignoreEOF(err)
	}
	if intact, err := c.file.startsWith(c.Seen); !intact {
		return nil, err
	}
	return data, nil
}

// next returns the next line, if there is one, and marks it as pending.
func (c *cursor) next() ([]byte, span, error) {
	if len(c.repeat) > 0 {
		at := c.repeat[0]
		data, err := c.read(at)
		if data != nil {
			c.repeat = c.repeat[1:]
		}
		return trim(data), at, err
	}
	for {
		n, err := c.bufferLine()
		if n == 0 {
			return nil, span{}, err
		}
		text := trim(c.buffer[:n])
		at := span{c.Offset, c.Offset + int64(n)}
		c.buffer = c.buffer[n:]
		c.Offset = at.end
		if len(text) > 0 {
			c.Pending[at.start] = at.end
			return bytes.Clone(text), at, nil
		}
	}
}

func trim(line []byte) []byte { return bytes.TrimRight(line, "\r\n") }

func (c *cursor) bufferEnd() int64 { return c.Offset + int64(len(c.buffer)) }

// bufferLine reads until the buffer starts with a line, and returns its length, or 0 if there is none.
func (c *cursor) bufferLine() (int, error) {
	for searched := 0; ; {
		if i := bytes.IndexByte(c.buffer[searched:], '\n'); i >= 0 {
			return searched + i + 1, nil
		}
		searched = len(c.buffer)
		end := c.bufferEnd()
		abandoned := searched > 0 && !c.Current && end >= c.Seen.Size && time.Since(c.activeAt) >= partialAfter
		if abandoned || searched >= maxLine {
			return searched, nil
		}
		data, err := c.read(span{end, min(end+chunkSize, c.Seen.Size)})
		if data == nil {
			return 0, err
		}
		if searched == 0 {
			// After a truncation, a writer without O_APPEND leaves a hole before its next line.
			c.buffer = bytes.TrimLeft(data, "\x00")
			c.Offset += int64(len(data) - len(c.buffer))
		} else {
			c.buffer = append(c.buffer, data...)
		}
	}
}

// skipCompleteLines moves to the end of the file, or to the start of its unterminated last line.
func (c *cursor) skipCompleteLines() error {
	for end := c.Seen.Size; end > 0; end -= chunkSize {
		start := max(0, end-chunkSize)
		data, err := c.read(span{start, end})
		if err != nil {
			return err
		}
		if i := bytes.LastIndexByte(data, '\n'); i >= 0 {
			c.Offset = start + int64(i) + 1
			break
		}
	}
	return nil
}

// forgetAfter discards the lines beyond offset that have yet to be read, and returns their size.
func (c *cursor) forgetAfter(offset int64) int64 {
	unread := max(0, c.Seen.Size-max(offset, c.bufferEnd()))
	var kept []span
	for _, at := range c.repeat {
		if at.end <= offset {
			kept = append(kept, at)
			continue
		}
		unread += at.end - at.start
		delete(c.Pending, at.start)
	}
	c.repeat = kept
	return unread
}

// finished reports whether every line is acknowledged and no further ones are expected.
func (c *cursor) finished() bool {
	if len(c.Pending) > 0 || c.Offset < c.Seen.Size || c.searching() {
		return false
	}
	return c.gone || min(time.Since(c.listedAt), time.Since(c.activeAt)) >= closeAfter
}
