package events

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"golang.org/x/time/rate"

	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/store"
)

// Caller is an authenticated client of the embedded server.
type Caller struct {
	Name string
	// Admin allows managing the consumers of other users.
	Admin     bool
	ExpiresAt time.Time
}

// Authenticate returns the owner of a token, or an error if the token is invalid.
type Authenticate func(ctx context.Context, token string) (Caller, error)

const (
	// ioTimeout limits the handshake, each check of a token and each write.
	ioTimeout = 10 * time.Second
	// recheckInterval bounds how long a connection outlives a revoked token.
	recheckInterval = time.Second

	// maxHandshakes limits unauthenticated connections. At the limit, the address with the most of them
	// loses its oldest, so that one stranger cannot keep other clients out.
	maxHandshakes      = 128
	maxConnections     = 128
	maxUserConnections = 16
	// maxLine and maxPayload limit what a client sends, in bytes.
	maxLine    = 4 << 10
	maxPayload = 8 << 10
	// requestRate is the number of operations per second, other than acknowledgments, above which a
	// user's connections are slowed down.
	requestRate = 1000
	// deliveryRate does the same for messages that are pulled or acknowledged, and maxBatch limits one
	// pull. The server queues deliveries without limit if they are requested faster than it sends them.
	deliveryRate = 20_000
	maxBatch     = 5000
)

// clientError is an error that is sent to the client. Client libraries recognize these texts.
type clientError string

func (e clientError) Error() string { return string(e) }

const (
	errUnauthorized clientError = "Authorization Violation"
	errTooMany      clientError = "maximum connections exceeded"
	errProtocol     clientError = "Unknown Protocol Operation"
	errPayload      clientError = "Maximum Payload Violation"
)

// gateway is the only way from the network to the embedded server. NATS permissions cannot replace
// it: they do not apply to reply subjects, consumer settings or tracing headers, through which a
// client can make the server publish anywhere, and consumers have no owners.
type gateway struct {
	server       *server.Server
	api          *consumerAPI
	authenticate Authenticate
	tls          *tls.Config // nil on loopback
	handshakes   *ratelimit.Quota

	mu          sync.Mutex
	users       map[string]*user
	connections int
}

// user holds the limits that the connections of a user share.
type user struct {
	connections int
	requests    *rate.Limiter
	deliveries  *rate.Limiter
}

// serveClients runs a gateway to s on l until stop is called.
func serveClients(ctx context.Context, s *server.Server, l net.Listener, config *tls.Config, authenticate Authenticate) (stop func(), err error) {
	g := &gateway{
		server: s, api: &consumerAPI{server: s}, authenticate: authenticate, tls: config,
		handshakes: ratelimit.NewQuota(maxHandshakes, 0), users: map[string]*user{},
	}
	if _, err := g.api.loadOwners(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var wg sync.WaitGroup
	wg.Go(func() { g.serve(ctx, l) })
	return func() {
		cancel()
		wg.Wait()
		g.api.conn.Close()
	}, nil
}

// serve accepts connections until ctx is done, then closes l and the connections.
func (g *gateway) serve(ctx context.Context, l net.Listener) {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	for {
		conn, err := l.Accept()
		if err != nil {
			select {
			case <-ctx.Done():
				return
			case <-time.After(100 * time.Millisecond): // the process may be out of file descriptors
				continue
			}
		}
		from, _ := netip.ParseAddrPort(conn.RemoteAddr().String()) // a TCP address always parses
		evict := func() {
			go func() { _ = conn.Close() }()
		}
		handshake := g.handshakes.Claim("", from.Addr(), 1, evict)
		wg.Go(func() { g.handle(ctx, conn, handshake) })
	}
}

func (g *gateway) handle(ctx context.Context, conn net.Conn, handshake *ratelimit.Claim) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	c := &subscriber{gateway: g, conn: conn}
	err := c.handshake(ctx)
	handshake.Release()
	if err == nil {
		err = g.admit(c)
	}
	if err == nil {
		defer g.leave(c)
		err = c.run(ctx)
	}
	if r, ok := errors.AsType[clientError](err); ok {
		_ = c.sendError(string(r))
	}
}

func (g *gateway) admit(c *subscriber) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	u := g.users[c.caller.Name]
	if u == nil {
		u = &user{requests: rate.NewLimiter(requestRate, requestRate/10), deliveries: rate.NewLimiter(deliveryRate, maxBatch)}
		g.users[c.caller.Name] = u
	}
	if u.connections == maxUserConnections || g.connections == maxConnections {
		return errTooMany
	}
	u.connections++
	g.connections++
	c.user = u
	return nil
}

func (g *gateway) leave(c *subscriber) {
	g.mu.Lock()
	defer g.mu.Unlock()
	c.user.connections--
	g.connections--
}

// connectOptions are the options of CONNECT that are passed on to the server.
type connectOptions struct {
	Verbose      bool `json:"verbose"`
	Headers      bool `json:"headers"`
	NoResponders bool `json:"no_responders"`
}

// handshake greets the client, starts TLS if it is required, and authenticates the client.
func (c *subscriber) handshake(ctx context.Context) error {
	_ = c.conn.SetDeadline(time.Now().Add(ioTimeout))
	info, err := json.Marshal(server.Info{
		ID: c.server.ID(), Name: c.server.Name(), Version: server.VERSION, Proto: server.PROTO, JSApiLevel: server.JSApiLevel,
		Headers: true, JetStream: true, AuthRequired: true, TLSRequired: c.tls != nil, MaxPayload: maxPayload,
	})
	if err != nil {
		return err
	}
	if _, err := fmt.Fprintf(c.conn, "INFO %s\r\n", info); err != nil {
		return fmt.Errorf("send INFO: %w", err)
	}
	if c.tls != nil {
		c.conn = tls.Server(c.conn, c.tls)
	}
	c.in = bufio.NewReaderSize(c.conn, maxLine)
	c.out = bufio.NewWriter(c.conn)
	line, err := c.in.ReadSlice('\n')
	if err != nil {
		return fmt.Errorf("read CONNECT: %w", err)
	}
	var connect struct {
		connectOptions
		Token    string `json:"auth_token"`
		Password string `json:"pass"`
	}
	const op = "CONNECT"
	isConnect := len(line) >= len(op) && strings.EqualFold(string(line[:len(op)]), op)
	if !isConnect || json.Unmarshal(line[len(op):], &connect) != nil {
		return errUnauthorized
	}
	c.options = connect.connectOptions
	c.token = cmp.Or(connect.Token, connect.Password)
	c.caller, err = c.checkToken(ctx)
	if errors.Is(err, store.ErrUnavailable) {
		// Do not report an outage as errUnauthorized, which would make the client stop reconnecting.
		return err
	}
	if err != nil {
		return errUnauthorized
	}
	return c.conn.SetDeadline(time.Time{})
}

func (c *subscriber) checkToken(ctx context.Context) (Caller, error) {
	ctx, cancel := context.WithTimeout(ctx, ioTimeout)
	defer cancel()
	return c.authenticate(ctx, c.token)
}

// recheck returns once the token has expired, been revoked or changed its privileges.
func (c *subscriber) recheck(ctx context.Context) error {
	ticker := time.NewTicker(recheckInterval)
	defer ticker.Stop()
	var expired <-chan time.Time
	if !c.caller.ExpiresAt.IsZero() {
		expired = time.After(time.Until(c.caller.ExpiresAt))
	}
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-expired:
			return clientError("User Authentication Expired")
		case <-ticker.C:
		}
		// The client is not told why, so that it reconnects if the failure was temporary.
		if caller, err := c.checkToken(ctx); err != nil || caller.Admin != c.caller.Admin {
			return errors.New("access changed")
		}
	}
}
