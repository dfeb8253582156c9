// Package nbd reads and writes sparse disks with the Network Block Device protocol.
//
// The server is a QEMU process that a guest may have compromised. The client therefore bounds its memory, and
// keeps the server's messages out of its errors.
package nbd

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"syscall"
)

const (
	requestMagic    = 0x25609513
	simpleMagic     = 0x67446698
	structuredMagic = 0x668e33ef

	commandRead        = 0
	commandWrite       = 1
	commandFlush       = 3
	commandBlockStatus = 7

	flagDoNotFragment = 1 << 2
	flagOneExtent     = 1 << 3
	flagDone          = 1

	chunkNone        = 0
	chunkData        = 1
	chunkBlockStatus = 5
	chunkErrorBit    = 1 << 15
)

// ErrProtocol means that the server violated the protocol.
var ErrProtocol = errors.New("NBD protocol violation")

func violation(what string) error { return fmt.Errorf("%w: %s", ErrProtocol, what) }

// Client is a connection to one export. It is not safe for concurrent use, and is unusable after an error. An
// error that the server reports wraps a [syscall.Errno].
type Client struct {
	r         io.Reader
	w         io.Writer
	size      int64
	hasBitmap bool
	cookie    uint64
	pending   map[uint64]*request
}

type request struct {
	command, flags uint16
	offset, length int64
	// data is what a write sends or a read receives.
	data []byte
	// status is what a request for block status receives.
	status struct{ Context, Length, State uint32 }
	// awaitsPayload is set until the data or the status has arrived.
	awaitsPayload bool
	done          bool
	// failed is set if the server has reported an error.
	failed bool
}

// send starts a request without waiting for its reply.
func (c *Client) send(r *request) error {
	c.cookie++
	c.pending[c.cookie] = r
	header := struct {
		Magic          uint32
		Flags, Command uint16
		Cookie         uint64
		Offset         int64
		Length         uint32
	}{requestMagic, r.flags, r.command, c.cookie, r.offset, uint32(r.length)}
	if r.command == commandWrite {
		return c.write(header, r.data)
	}
	return c.write(header, nil)
}

func (c *Client) await(r *request) error {
	for !r.done {
		if err := c.receive(); err != nil {
			return err
		}
	}
	return nil
}

func (c *Client) call(r *request) error {
	if err := c.send(r); err != nil {
		return err
	}
	return c.await(r)
}

// Ping reads the first sector, and returns nil once the server has replied, even with an error. The client is
// unusable afterward.
func (c *Client) Ping() error {
	const sectorSize = 512
	r := c.newRead(0, make([]byte, sectorSize))
	err := c.call(r)
	if r.failed {
		return nil
	}
	return err
}

// drain waits until at most n requests are pending.
func (c *Client) drain(n int) error {
	for len(c.pending) > n {
		if err := c.receive(); err != nil {
			return err
		}
	}
	return nil
}

// receive handles the next reply or chunk, which can belong to any pending request.
func (c *Client) receive() error {
	var header struct {
		Magic uint32
		// In a simple reply, these two hold the error number.
		Flags, Type uint16
		Cookie      uint64
	}
	if err := c.read(&header); err != nil {
		return err
	}
	r := c.pending[header.Cookie]
	if r == nil {
		return violation("reply to an unknown request")
	}
	switch header.Magic {
	case simpleMagic:
		if header.Flags != 0 || header.Type != 0 {
			return r.failure(uint32(header.Flags)<<16 | uint32(header.Type))
		}
	case structuredMagic:
		if err := c.receiveChunk(r, header.Type); err != nil {
			return err
		}
		if header.Flags&flagDone == 0 && header.Type != chunkNone {
			return nil
		}
	default:
		return violation("unknown reply")
	}
	if r.awaitsPayload {
		return violation("incomplete reply")
	}
	r.done = true
	delete(c.pending, header.Cookie)
	return nil
}

func (c *Client) receiveChunk(r *request, chunkType uint16) error {
	var length uint32
	if err := c.read(&length); err != nil {
		return err
	}
	switch {
	case chunkType == chunkNone && length == 0:
		return nil
	case chunkType&chunkErrorBit != 0:
		var number uint32
		if err := c.read(&number); err != nil {
			return err
		}
		return r.failure(number)
	case chunkType == chunkData && r.command == commandRead:
		return c.receiveData(r, length)
	case chunkType == chunkBlockStatus && r.command == commandBlockStatus:
		return c.receiveStatus(r, length)
	}
	return violation("unexpected chunk")
}

func (c *Client) receiveData(r *request, length uint32) error {
	var offset int64
	if err := c.read(&offset); err != nil {
		return err
	}
	if !r.awaitsPayload || offset != r.offset || int64(length) != 8+r.length {
		return violation("data does not match the request")
	}
	r.awaitsPayload = false
	return c.readBytes(r.data[:r.length])
}

func (c *Client) receiveStatus(r *request, length uint32) error {
	if !r.awaitsPayload || int(length) != binary.Size(r.status) {
		return violation("block status does not match the request")
	}
	r.awaitsPayload = false
	return c.read(&r.status)
}

// failure converts an error number of the protocol, which equals that of Linux.
func (r *request) failure(number uint32) error {
	r.failed = true
	return fmt.Errorf("access the disk at offset %d: %w", r.offset, syscall.Errno(number))
}

func (c *Client) read(v any) error { return receiveError(binary.Read(c.r, binary.BigEndian, v)) }

func (c *Client) readBytes(b []byte) error {
	_, err := io.ReadFull(c.r, b)
	return receiveError(err)
}

func receiveError(err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return fmt.Errorf("receive from the NBD server: %w", err)
}

func (c *Client) write(header any, payload []byte) error {
	err := binary.Write(c.w, binary.BigEndian, header)
	if err == nil && len(payload) > 0 {
		_, err = c.w.Write(payload)
	}
	if err != nil {
		return fmt.Errorf("send to the NBD server: %w", err)
	}
	return nil
}
