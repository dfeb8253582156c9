package client

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"strconv"
	"time"
)

// heartbeatTimeout ends an idle watch connection. The server sends a heartbeat every 15 seconds.
const heartbeatTimeout = 50 * time.Second

// message is a server-sent event. id is 0 if the event has none.
type message struct {
	id   int64
	data []byte
}

// stream reads events after revision since, or from the current state if it is 0. It calls handle
// with an empty message once connected, then with each event. It returns errEnded if the server
// closes the stream.
func (c *Client) stream(ctx context.Context, path string, q params, since int64, handle func(message) error) error {
	maps.Copy(q, params{"watch": "true", "sse": "true", "resourceVersion": positive(since)})
	r := request{Method: http.MethodGet, Path: path, Query: q, Header: http.Header{"Accept": {"text/event-stream"}}}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(heartbeatTimeout, func() {
		cancel(&ConnectError{Server: c.Server(), Err: errors.New("watch heartbeat timed out")})
	})
	defer watchdog.Stop()

	body, err := c.http.Open(ctx, r)
	if err != nil {
		return err
	}
	defer func() { _ = body.Close() }()
	if err := handle(message{}); err != nil {
		return err
	}
	messages := &messageReader{r: bufio.NewReader(body), alive: func() { watchdog.Reset(heartbeatTimeout) }}
	for {
		m, err := messages.next()
		switch {
		case errors.Is(err, io.EOF):
			return errEnded
		case err != nil, ctx.Err() != nil:
			return c.http.TransportError(ctx, err)
		}
		if err := handle(m); err != nil {
			return err
		}
	}
}

// messageReader parses server-sent events. It drops a truncated final event.
type messageReader struct {
	r     *bufio.Reader
	alive func() // called for every line, including heartbeats
}

func (s *messageReader) next() (message, error) {
	var m message
	for {
		line, err := s.r.ReadBytes('\n')
		if err != nil {
			return message{}, err
		}
		s.alive()
		line = bytes.TrimRight(line, "\r\n")
		if len(line) == 0 {
			if m.id != 0 || len(m.data) > 0 {
				return m, nil
			}
			continue
		}
		field, value, _ := bytes.Cut(line, []byte(":"))
		value = bytes.TrimPrefix(value, []byte(" "))
		switch string(field) {
		case "data":
			if len(m.data) > 0 {
				m.data = append(m.data, '\n')
			}
			m.data = append(m.data, value...)
		case "id":
			if n, err := strconv.ParseInt(string(value), 10, 64); err == nil {
				m.id = n
			}
		}
	}
}
