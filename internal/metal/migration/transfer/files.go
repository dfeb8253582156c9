package transfer

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/vm"
)

// Files are sent as frames, in order. Holes are skipped. A frame's big-endian header holds:
//
//	checksum  uint32  CRC-32C of the rest of the frame
//	file      uint16  index of the file; an index equal to the number of files ends the stream
//	zeros     uint16  1 if the data is all zeros, and omitted
//	offset    uint64
//	length    uint32
const (
	headerBytes = 20
	chunkBytes  = 256 << 10

	// stallTimeout is how long a frame may take.
	stallTimeout = 30 * time.Second
	// syncInterval is how often the receiver makes its progress durable.
	syncInterval = time.Second
)

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	zeros      = make([]byte, chunkBytes)
	fileName   = regexp.MustCompile(`^[a-z0-9-][a-z0-9.-]{0,99}$`)
)

// position is a place in a list of files. Its text form is the resume token.
type position struct {
	file   int
	offset int64
}

func (p position) String() string { return fmt.Sprintf("%d:%d", p.file, p.offset) }

// parsePosition returns the beginning for an empty token.
func parsePosition(token string) (p position) {
	_, _ = fmt.Sscanf(token, "%d:%d", &p.file, &p.offset)
	return p
}

// extents calls f for each range of data in a file, starting at offset.
func extents(path string, offset int64, f func(file *os.File, start, end int64) error) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	for {
		start, err := file.Seek(offset, unix.SEEK_DATA)
		if errors.Is(err, unix.ENXIO) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("find next data extent: %w", err)
		}
		if offset, err = file.Seek(start, unix.SEEK_HOLE); err != nil {
			return fmt.Errorf("find next hole: %w", err)
		}
		if err := f(file, start, offset); err != nil {
			return err
		}
	}
}

// Describe implements [migration.Sender].
func (*Server) Describe(paths []string) (metalv1.SourceSnapshot, error) {
	s := metalv1.SourceSnapshot{Files: []metalv1.SourceFile{}}
	for _, path := range paths {
		info, err := os.Stat(path)
		if err != nil {
			return s, err
		}
		s.Files = append(s.Files, metalv1.SourceFile{Name: info.Name(), LengthBytes: info.Size()})
		err = extents(path, 0, func(_ *os.File, start, end int64) error {
			s.SizeBytes += end - start
			return nil
		})
		if err != nil {
			return s, err
		}
	}
	return s, nil
}

// OfferFiles implements [migration.Sender].
func (s *Server) OfferFiles(ref migration.Ref, req metalv1.StreamRequest, paths []string) metalv1.Stream {
	return s.offer(ref, 1, func(ctx context.Context, conns []net.Conn) error {
		return sendFiles(ctx, conns[0], paths, parsePosition(req.ResumeToken), req.ThroughputMiBps)
	})
}

func sendFiles(ctx context.Context, conn net.Conn, paths []string, at position, mibps int) error {
	limiter := rate.NewLimiter(rate.Inf, chunkBytes)
	if mibps > 0 {
		limiter.SetLimit(rate.Limit(mibps << 20))
	}
	buffer := make([]byte, headerBytes+chunkBytes)
	// send writes one frame. It does not copy data, which must already be in buffer, after the header.
	send := func(at position, data []byte) error {
		frame := buffer[:headerBytes+len(data)]
		omitted := uint16(0)
		if bytes.Equal(data, zeros[:len(data)]) {
			frame = frame[:headerBytes]
			omitted = 1
		}
		binary.BigEndian.PutUint16(frame[4:], uint16(at.file))
		binary.BigEndian.PutUint16(frame[6:], omitted)
		binary.BigEndian.PutUint64(frame[8:], uint64(at.offset))
		binary.BigEndian.PutUint32(frame[16:], uint32(len(data)))
		binary.BigEndian.PutUint32(frame, crc32.Checksum(frame[4:], castagnoli))
		waitErr := limiter.WaitN(ctx, len(frame)-headerBytes)
		deadlineErr := conn.SetWriteDeadline(time.Now().Add(2 * stallTimeout))
		if err := errors.Join(waitErr, deadlineErr); err != nil {
			return fmt.Errorf("wait to send frame: %w", err)
		}
		if _, err := conn.Write(frame); err != nil {
			return fmt.Errorf("send frame: %w", err)
		}
		return nil
	}
	for ; at.file < len(paths); at = (position{file: at.file + 1}) {
		err := extents(paths[at.file], at.offset, func(file *os.File, start, end int64) error {
			for ; start < end; start += chunkBytes {
				data := buffer[headerBytes:][:min(end-start, chunkBytes)]
				if _, err := file.ReadAt(data, start); err != nil {
					return fmt.Errorf("read chunk at offset %d: %w", start, err)
				}
				if err := send(position{at.file, start}, data); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return send(position{file: len(paths)}, nil)
}

// ReceiveFiles implements [migration.Peer].
func (p *peer) ReceiveFiles(
	ctx context.Context, req metalv1.StreamRequest, files []metalv1.SourceFile, dir string, stored func(token string, bytes int64) error,
) error {
	return p.receiveFiles(ctx, p.Stream, req, &receiver{files: files, dir: dir, stored: stored})
}

// DescribeVolume returns the files of a volume that another host has exported.
func (c *Client) DescribeVolume(ctx context.Context, id string, from metalv1.VolumeSource) (*metalv1.SourceSnapshot, error) {
	return metalclient.New(from.URL, c.remote(from.URL).httpClient()).DescribeExport(ctx, id, from.Move)
}

// ReceiveVolume is like [migration.Peer.ReceiveFiles] for the files that DescribeVolume returns.
func (c *Client) ReceiveVolume(
	ctx context.Context, id string, from metalv1.VolumeSource, resumeToken string, files []metalv1.SourceFile, dir string,
	stored func(token string, bytes int64) error,
) error {
	source := c.remote(from.URL)
	request := func(ctx context.Context, req metalv1.StreamRequest) (*metalv1.Stream, error) {
		return metalclient.New(from.URL, source.httpClient()).StreamExport(ctx, id, from.Move, req)
	}
	r := &receiver{files: files, dir: dir, stored: stored}
	return source.receiveFiles(ctx, request, metalv1.StreamRequest{ResumeToken: resumeToken}, r)
}

func (h remoteHost) receiveFiles(ctx context.Context, request requestStream, req metalv1.StreamRequest, r *receiver) error {
	r.at = parsePosition(req.ResumeToken)
	if err := r.prepare(); err != nil {
		return err
	}
	req.ResumeToken = r.at.String()
	err := h.open(ctx, request, req, 1, func(conns []net.Conn) error { return r.receive(conns[0]) })
	if fsutil.IsFull(err) {
		// Make room to record the failure.
		for _, f := range r.files {
			_ = os.Remove(filepath.Join(r.dir, f.Name))
		}
	}
	return err
}

// receiver writes the files of one transfer.
type receiver struct {
	files  []metalv1.SourceFile
	dir    string
	stored func(token string, bytes int64) error

	at position
	// file is the open file at r.at, or nil.
	file *os.File
	// unsynced counts the bytes received since the last call to stored.
	unsynced int64
}

// prepare checks the list of files, and starts over if one that is to be resumed is missing.
func (r *receiver) prepare() error {
	for i, f := range r.files {
		if !fileName.MatchString(f.Name) || f.LengthBytes < 0 {
			return &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf("the source offered an invalid file %q", f.Name)}
		}
		notStarted := i > r.at.file || r.at == (position{file: i})
		if notStarted {
			continue
		}
		if _, err := os.Stat(filepath.Join(r.dir, f.Name)); err != nil {
			r.at = position{}
			if err := r.stored(r.at.String(), 0); err != nil {
				return fmt.Errorf("reset resume token: %w", err)
			}
		}
	}
	return nil
}

func (r *receiver) receive(conn net.Conn) error {
	defer func() { _ = r.file.Close() }()
	buffer := make([]byte, headerBytes+chunkBytes)
	for syncedAt := time.Now(); ; {
		at, length, data, err := readFrame(conn, buffer)
		if err == nil && !r.follows(at, length) {
			err = errors.New("a frame is out of order or out of bounds")
		}
		if err != nil {
			return errors.Join(failed("receive the disk from the source", err), r.sync())
		}
		if err := r.seek(at); err != nil {
			return err
		}
		if at.file == len(r.files) {
			if err := fsutil.Sync(r.dir); err != nil {
				return fmt.Errorf("sync received files: %w", err)
			}
			return nil
		}
		if _, err := r.file.WriteAt(data, at.offset); err != nil {
			return fmt.Errorf("store received data: %w", err)
		}
		// Start the writeback now, so that the next sync has little to wait for.
		_ = unix.SyncFileRange(int(r.file.Fd()), at.offset, length, unix.SYNC_FILE_RANGE_WRITE)
		r.at.offset = at.offset + length
		r.unsynced += length
		if time.Since(syncedAt) >= syncInterval {
			if err := r.sync(); err != nil {
				return err
			}
			syncedAt = time.Now()
		}
	}
}

// readFrame returns no data for a frame of zeros.
func readFrame(conn net.Conn, buffer []byte) (at position, length int64, data []byte, err error) {
	if err := conn.SetReadDeadline(time.Now().Add(stallTimeout)); err != nil {
		return at, 0, nil, fmt.Errorf("set read deadline: %w", err)
	}
	if _, err := io.ReadFull(conn, buffer[:headerBytes]); err != nil {
		return at, 0, nil, fmt.Errorf("read frame header: %w", err)
	}
	at = position{
		file:   int(binary.BigEndian.Uint16(buffer[4:])),
		offset: int64(binary.BigEndian.Uint64(buffer[8:])),
	}
	length = int64(binary.BigEndian.Uint32(buffer[16:]))
	if length > chunkBytes {
		return at, 0, nil, errors.New("a frame is too long")
	}
	omitted := binary.BigEndian.Uint16(buffer[6:]) != 0
	if !omitted {
		data = buffer[headerBytes:][:length]
	}
	if _, err := io.ReadFull(conn, data); err != nil {
		return at, 0, nil, fmt.Errorf("read frame data: %w", err)
	}
	if binary.BigEndian.Uint32(buffer) != crc32.Checksum(buffer[4:headerBytes+len(data)], castagnoli) {
		return at, 0, nil, errors.New("checksum mismatch")
	}
	return at, length, data, nil
}

// follows reports whether a frame lies after the current position and within its file.
func (r *receiver) follows(at position, length int64) bool {
	if at.file >= len(r.files) {
		return at.file == len(r.files)
	}
	inLaterFile := at.file > r.at.file && at.offset >= 0
	laterInSameFile := at.file == r.at.file && at.offset >= r.at.offset
	return (inLaterFile || laterInSameFile) && at.offset <= r.files[at.file].LengthBytes-length
}

// seek completes the files before at, and opens the one that contains it.
func (r *receiver) seek(at position) (err error) {
	for r.at.file < len(r.files) {
		if r.file == nil {
			f := r.files[r.at.file]
			path := filepath.Join(r.dir, f.Name)
			if r.at.offset == 0 {
				// Do not overwrite an earlier file of this name in place, because the image library
				// may have a hard link to it.
				if err := fsutil.Remove(path); err != nil {
					return fmt.Errorf("remove previous %s: %w", f.Name, err)
				}
			}
			if r.file, err = os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o600); err != nil {
				return fmt.Errorf("create received file: %w", err)
			}
			// Clear everything after the position. Holes are not sent, so they would not overwrite stale
			// data.
			if err := errors.Join(r.file.Truncate(r.at.offset), r.file.Truncate(f.LengthBytes)); err != nil {
				return fmt.Errorf("resize received file: %w", err)
			}
		}
		if r.at.file == at.file {
			return nil
		}
		if err := errors.Join(r.file.Sync(), r.file.Close()); err != nil {
			return fmt.Errorf("finish received file: %w", err)
		}
		r.file = nil
		r.at = position{file: r.at.file + 1}
	}
	return nil
}

// sync makes the data received so far durable, and then reports the position to r.stored.
func (r *receiver) sync() error {
	if r.unsynced == 0 {
		return nil
	}
	if err := errors.Join(r.file.Sync(), fsutil.Sync(r.dir)); err != nil {
		return fmt.Errorf("sync received data: %w", err)
	}
	n := r.unsynced
	r.unsynced = 0
	return r.stored(r.at.String(), n)
}
