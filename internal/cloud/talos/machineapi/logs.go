package machineapi

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
)

// maxLine is the length in bytes at which a log line is split.
const maxLine = 64 << 10

// LogNames returns the sorted names of the services that have logs.
func (c *Client) LogNames(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	resp, err := client.FilterMessages(c.machine.LogsContainers(ctx, &emptypb.Empty{}))
	if err != nil {
		return nil, c.classify(ctx, "list logs", err)
	}
	var names []string
	for _, m := range resp.GetMessages() {
		names = append(names, m.GetIds()...)
	}
	slices.Sort(names)
	return slices.Compact(names), nil
}

// Log streams a service's log.
type Log struct {
	client *Client
	ctx    context.Context
	cancel context.CancelFunc
	lines  chan [][]byte
	err    error // valid once lines is closed
}

// Log opens a service's log at its last tail lines, or at the start if tail is negative. With
// follow, it also streams new lines. The caller must close it.
func (c *Client) Log(ctx context.Context, service string, tail int, follow bool) (*Log, error) {
	l := &Log{client: c, lines: make(chan [][]byte)}
	l.ctx, l.cancel = context.WithCancel(ctx)
	stream, err := c.machine.Logs(l.ctx, &machinepb.LogsRequest{
		Namespace: constants.SystemContainerdNamespace, Driver: common.ContainerDriver_CONTAINERD,
		Id: service, TailLines: int32(tail), Follow: follow,
	})
	if err != nil {
		l.cancel()
		return nil, c.classify(ctx, "read log", err)
	}
	go l.read(stream)
	return l, nil
}

// FollowKernelLog streams the lines that are added to the kernel log from now on. The caller must
// close it.
func (c *Client) FollowKernelLog(ctx context.Context) (*Log, error) {
	l := &Log{client: c, lines: make(chan [][]byte)}
	l.ctx, l.cancel = context.WithCancel(ctx)
	stream, err := c.machine.Dmesg(l.ctx, &machinepb.DmesgRequest{Follow: true, Tail: true})
	if err != nil {
		l.cancel()
		return nil, c.classify(ctx, "read kernel log", err)
	}
	go l.read(stream)
	return l, nil
}

func (l *Log) read(stream grpc.ServerStreamingClient[common.Data]) {
	defer close(l.lines)
	var rest []byte
	for {
		data, err := stream.Recv()
		rest = append(rest, data.GetBytes()...)
		var lines [][]byte
		lines, rest = split(rest, err != nil)
		if len(lines) > 0 {
			select {
			case l.lines <- lines:
			case <-l.ctx.Done():
				err = l.ctx.Err()
			}
		}
		if err != nil {
			l.err = err
			return
		}
	}
}

// split returns the complete lines in text and the remainder. If all is set, the remainder counts
// as a line.
func split(text []byte, all bool) (lines [][]byte, rest []byte) {
	for len(text) > 0 {
		end := bytes.IndexByte(text, '\n')
		next := end + 1
		if end < 0 || end > maxLine {
			if len(text) <= maxLine && !all {
				break
			}
			end = min(len(text), maxLine)
			next = end
		}
		lines = append(lines, bytes.TrimSuffix(text[:end:end], []byte{'\r'}))
		text = text[next:]
	}
	return lines, bytes.Clone(text)
}

// Next blocks until more lines are available, and returns io.EOF at the end. It can be called again
// after ctx is done.
func (l *Log) Next(ctx context.Context) ([][]byte, error) {
	select {
	case lines, ok := <-l.lines:
		switch {
		case ok:
			return lines, nil
		case errors.Is(l.err, io.EOF):
			return nil, io.EOF
		}
		return nil, l.client.classify(l.ctx, "read log", l.err)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Close stops the stream and unblocks Next.
func (l *Log) Close() {
	l.cancel()
	for range l.lines {
		continue // Drain until the reader exits.
	}
}
