package events

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/api/meta"
)

var (
	// inbox matches the only subjects to which a client can have messages sent.
	inbox = regexp.MustCompile(`^_INBOX(\.[\w-]+)+$`)
	// subscribable matches event subjects and the subjects of a single inbox, but no wildcard across
	// inboxes. Inbox names are random, so a client cannot discover, or write to, those of other clients.
	subscribable = regexp.MustCompile(`^(` + meta.EventStream + `|_INBOX\.[\w-]+)(\.[!-~]+)?$`)
	// consumerTraffic matches pull requests, acknowledgments and flow control replies. The groups are
	// the kind of message and the consumer.
	consumerTraffic = regexp.MustCompile(`^\$JS\.(API\.CONSUMER\.MSG\.NEXT|ACK|FC)\.` + meta.EventStream + `\.([^.]+)(\.\w+){0,5}$`)
)

const (
	directGet = "$JS.API.DIRECT.GET." + meta.EventStream
	// unanswered has no subscribers, so a request to it fails like one to a missing consumer.
	unanswered = "_UNANSWERED"
)

// subscriber relays one client's connection. It never copies the client's bytes to the server, but
// encodes the operations that it has parsed and permitted.
type subscriber struct {
	*gateway
	conn    net.Conn
	in      *bufio.Reader
	options connectOptions
	token   string
	caller  Caller
	user    *user

	// writing guards out, so that errors are not inserted into messages.
	writing sync.Mutex
	out     *bufio.Writer
}

// run relays in both directions until either side fails or the client loses access.
func (c *subscriber) run(ctx context.Context) error {
	upstream, err := c.server.InProcessConn()
	if err != nil {
		return fmt.Errorf("connect to NATS: %w", err)
	}
	group, ctx := errgroup.WithContext(ctx)
	context.AfterFunc(ctx, func() {
		_ = upstream.Close()
		_ = c.conn.SetReadDeadline(time.Now())
	})
	group.Go(func() error { return c.relayMessages(bufio.NewReaderSize(upstream, 4*maxLine)) })
	group.Go(func() error { return c.relayRequests(ctx, upstream) })
	group.Go(func() error { return c.recheck(ctx) })
	return group.Wait()
}

// relayMessages copies from the server to the client.
func (c *subscriber) relayMessages(upstream *bufio.Reader) error {
	for {
		line, err := upstream.ReadSlice('\n')
		if err != nil {
			return fmt.Errorf("read from NATS: %w", err)
		}
		size := 0
		switch {
		case bytes.HasPrefix(line, []byte("INFO ")):
			// Drop the line, because the gateway has sent its own INFO. Earlier messages still need a flush.
			line = nil
		case bytes.HasPrefix(line, []byte("MSG ")), bytes.HasPrefix(line, []byte("HMSG ")):
			lastField := bytes.TrimSpace(line[bytes.LastIndexByte(line, ' '):])
			if size, err = strconv.Atoi(string(lastField)); err != nil {
				return fmt.Errorf("parse message size: %w", err)
			}
			size += len("\r\n")
		}
		if err := c.send(func() error {
			_, _ = c.out.Write(line) // the error is returned by the next write
			if _, err := io.CopyN(struct{ io.Writer }{c.out}, upstream, int64(size)); err != nil {
				return err
			}
			if upstream.Buffered() > 0 {
				return nil // more data is waiting, so flush later
			}
			return c.out.Flush()
		}); err != nil {
			return err
		}
	}
}

func (c *subscriber) send(write func() error) error {
	c.writing.Lock()
	defer c.writing.Unlock()
	_ = c.conn.SetWriteDeadline(time.Now().Add(ioTimeout))
	return write()
}

func (c *subscriber) sendError(text string) error {
	return c.send(func() error {
		fmt.Fprintf(c.out, "-ERR '%s'\r\n", text)
		return c.out.Flush()
	})
}

// deny reports a forbidden operation, which does not end the connection.
func (c *subscriber) deny(operation, subject string) error {
	return c.sendError(fmt.Sprintf("Permissions Violation for %s %q", operation, subject))
}

// relayRequests passes the client's permitted operations to the server.
func (c *subscriber) relayRequests(ctx context.Context, upstream io.Writer) error {
	options, err := json.Marshal(c.options)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(upstream, "CONNECT %s\r\n", options)
	for err == nil {
		err = c.relayRequest(ctx, upstream)
	}
	return err
}

func (c *subscriber) relayRequest(ctx context.Context, upstream io.Writer) error {
	line, err := c.in.ReadSlice('\n')
	if err != nil {
		return fmt.Errorf("read operation: %w", err)
	}
	fields := strings.Fields(string(line))
	if len(fields) == 0 {
		return errProtocol
	}
	op := strings.ToUpper(fields[0])
	args := fields[1:]
	isAck := len(args) > 0 && strings.HasPrefix(args[0], "$JS.ACK.")
	if !isAck {
		if err := c.user.requests.Wait(ctx); err != nil {
			return err
		}
	}
	switch op {
	case "PUB", "HPUB":
		m, err := c.readMessage(op, args)
		if err != nil {
			return err
		}
		return c.publish(ctx, upstream, m)
	case "SUB":
		if len(args) == 0 {
			return errProtocol
		}
		if !subscribable.MatchString(args[0]) {
			return c.deny("Subscription to", args[0])
		}
	case "UNSUB", "PING", "PONG":
	default:
		return errProtocol
	}
	_, err = fmt.Fprintf(upstream, "%s\r\n", strings.Join(append([]string{op}, args...), " "))
	return err
}

// request is a message from a client.
type request struct {
	subject, reply string
	data           []byte
}

// readMessage reads the rest of "PUB subject [reply] size" or "HPUB subject [reply] headers size".
// It discards the headers, which no permitted request needs.
func (c *subscriber) readMessage(op string, args []string) (m request, err error) {
	if op == "PUB" && len(args) > 0 {
		// Insert a header size of zero, so that the arguments have the same form as those of HPUB.
		args = append(args[:len(args)-1], "0", args[len(args)-1])
	}
	switch len(args) {
	case 3:
	case 4:
		m.reply = args[1]
	default:
		return m, errProtocol
	}
	headers, errHeaders := strconv.ParseUint(args[len(args)-2], 10, 63)
	size, errSize := strconv.ParseUint(args[len(args)-1], 10, 63)
	switch {
	case errHeaders != nil || errSize != nil || headers > size:
		return m, errProtocol
	case size > maxPayload:
		return m, errPayload
	}
	data := make([]byte, size+2) // includes the trailing CRLF
	if _, err := io.ReadFull(c.in, data); err != nil {
		return m, fmt.Errorf("read payload: %w", err)
	}
	if string(data[size:]) != "\r\n" {
		return m, errProtocol
	}
	m.subject, m.data = args[0], data[headers:size]
	return m, nil
}

func (c *subscriber) publish(ctx context.Context, upstream io.Writer, m request) error {
	if m.reply != "" && !inbox.MatchString(m.reply) {
		return c.deny("Publish with Reply of", m.reply)
	}
	traffic := consumerTraffic.FindStringSubmatch(m.subject)
	switch {
	case traffic != nil:
		kind, consumer := traffic[1], traffic[2]
		const ackAndPull = "+NXT"
		cost := 1
		if options, ok := bytes.CutPrefix(m.data, []byte(ackAndPull)); ok && kind == "ACK" {
			options, cost = limitPull(options)
			m.data = append([]byte(ackAndPull+" "), options...)
		} else if strings.HasSuffix(kind, "NEXT") {
			m.data, cost = limitPull(m.data)
		}
		if err := c.user.deliveries.WaitN(ctx, cost); err != nil {
			return err
		}
		// Check only now, because another user may have created the consumer during the wait.
		if !c.api.known(consumer) {
			// Do not pass it on: another user's consumer may exist by the time the server reads it.
			m.subject = unanswered
		} else if !c.api.permits(c.caller, consumer) {
			return c.deny("Publish to", m.subject)
		}
	case m.subject == directGet || strings.HasPrefix(m.subject, directGet+"."):
		m.data = singleMessage(m.data)
	case apiRequest.MatchString(m.subject):
		if m.reply == "" {
			return nil // the NATS server also ignores an API request without a reply subject
		}
		if strings.Contains(m.subject, ".CREATE.") && isPush(m.data) {
			// A push consumer starts with a burst.
			if err := c.user.deliveries.WaitN(ctx, maxBatch); err != nil {
				return err
			}
		}
		response, err := c.api.serve(ctx, c.caller, m)
		if err != nil {
			return err
		}
		// Publish the response on the client's own upstream connection. On any other connection, it could
		// reach the server before the client's subscription to the reply subject.
		m = request{subject: m.reply, data: response}
	default:
		return c.deny("Publish to", m.subject)
	}
	_, err := fmt.Fprintf(upstream, "PUB %s %d\r\n%s\r\n", strings.TrimSpace(m.subject+" "+m.reply), len(m.data), m.data)
	return err
}

// limitPull returns a pull request for at most maxBatch messages, and their number. Its heartbeats
// are at least minInterval apart.
func limitPull(data []byte) (limited []byte, batch int) {
	var pull server.JSApiConsumerGetNextRequest
	if json.Unmarshal(data, &pull) != nil {
		pull.Batch, _ = strconv.Atoi(string(bytes.TrimSpace(data))) // the short form is just the batch size
	}
	pull.Batch = min(max(pull.Batch, 1), maxBatch)
	if pull.Heartbeat > 0 && pull.Heartbeat < minInterval {
		pull.Heartbeat = minInterval
		if pull.Expires < 2*minInterval {
			pull.Heartbeat = 0 // the server rejects a request that expires before two heartbeats
		}
	}
	limited, _ = json.Marshal(pull) // cannot fail
	return limited, pull.Batch
}

func isPush(data []byte) bool {
	var req server.CreateConsumerRequest
	return json.Unmarshal(data, &req) == nil && req.Config.DeliverSubject != ""
}

// singleMessage removes the options that make a direct get return many messages at once.
func singleMessage(data []byte) []byte {
	var get struct {
		Seq       uint64 `json:"seq,omitempty"`
		Last      string `json:"last_by_subj,omitempty"`
		Next      string `json:"next_by_subj,omitempty"`
		StartTime string `json:"start_time,omitempty"`
	}
	if json.Unmarshal(data, &get) != nil {
		return nil
	}
	data, _ = json.Marshal(get) // cannot fail
	return data
}
