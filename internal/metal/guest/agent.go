package guest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"time"

	"freehold.dev/freehold/internal/kernel/fspath"
)

const (
	// maxReply limits the size of one reply, and maxStale the bytes skipped during sync.
	maxReply = 512 << 10
	maxStale = 1 << 20
	// sentinel resets the agent's parser and precedes its reply to guest-sync-delimited.
	sentinel = 0xff
)

// agent is a connection to the QEMU guest agent. Its replies are untrusted.
type agent struct {
	conn      io.ReadWriteCloser
	r         *bufio.Reader
	bytesRead int
	stop      func() bool
}

// agentError is an error reply from the agent.
type agentError struct {
	Class string `json:"class"`
	Desc  string `json:"desc"`
}

func (e *agentError) Error() string { return fmt.Sprintf("guest agent: %s: %.200s", e.Class, e.Desc) }

// dialAgent connects and discards any data left by a previous client. Canceling ctx interrupts all
// I/O on the connection.
func dialAgent(ctx context.Context, socket string) (*agent, error) {
	conn, err := fspath.Dial(ctx, socket)
	if err != nil {
		return nil, fmt.Errorf("connect to guest agent: %w", err)
	}
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	a := &agent{conn: conn, r: bufio.NewReaderSize(conn, maxReply), stop: stop}
	if err := a.sync(); err != nil {
		a.close()
		return nil, err
	}
	return a, nil
}

func (a *agent) close() {
	a.stop()
	_ = a.conn.Close()
}

// sync sends a random ID and discards input until the agent echoes it.
func (a *agent) sync() error {
	id := rand.Int64()
	if _, err := a.conn.Write([]byte{sentinel}); err != nil {
		return fmt.Errorf("reset guest agent's parser: %w", err)
	}
	if err := a.send("guest-sync-delimited", arguments{"id": id}); err != nil {
		return err
	}
	return a.await(id)
}

func (a *agent) await(id int64) error {
	for a.bytesRead < maxStale {
		stale, err := a.r.ReadSlice(sentinel)
		a.bytesRead += len(stale)
		if errors.Is(err, bufio.ErrBufferFull) {
			continue
		}
		if err != nil {
			return fmt.Errorf("wait for guest agent's sync reply: %w", err)
		}
		var echoed int64
		err = a.receive(&echoed)
		if err == nil && echoed == id {
			return nil
		}
		if isConnError(err) {
			return err
		}
	}
	return errors.New("guest agent: too much data before the sync reply")
}

// isConnError distinguishes connection errors from protocol errors.
func isConnError(err error) bool {
	var network net.Error
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, net.ErrClosed) || errors.As(err, &network)
}

// arguments are the arguments of an agent command.
type arguments map[string]any

func (a *agent) send(command string, args arguments) error {
	request, err := json.Marshal(map[string]any{"execute": command, "arguments": args})
	if err != nil {
		return fmt.Errorf("encode %s: %w", command, err)
	}
	if _, err := a.conn.Write(append(request, '\n')); err != nil {
		return fmt.Errorf("send %s to guest agent: %w", command, err)
	}
	return nil
}

// receive decodes one reply into result.
func (a *agent) receive(result any) error {
	line, err := a.r.ReadSlice('\n')
	a.bytesRead += len(line)
	if errors.Is(err, bufio.ErrBufferFull) {
		return fmt.Errorf("guest agent: reply exceeds %d bytes", maxReply)
	}
	if err != nil {
		return fmt.Errorf("read guest agent's reply: %w", err)
	}
	var reply struct {
		Return json.RawMessage `json:"return"`
		Error  *agentError     `json:"error"`
	}
	if err := json.Unmarshal(bytes.TrimSpace(line), &reply); err != nil {
		return fmt.Errorf("guest agent: %w", err)
	}
	if reply.Error != nil {
		return reply.Error
	}
	if reply.Return == nil {
		return errors.New("guest agent: reply has neither a result nor an error")
	}
	if err := json.Unmarshal(reply.Return, result); err != nil {
		return fmt.Errorf("guest agent: %w", err)
	}
	return nil
}

// call runs a command and decodes its reply into result.
func (a *agent) call(command string, args arguments, result any) error {
	if err := a.send(command, args); err != nil {
		return err
	}
	return a.receive(result)
}
