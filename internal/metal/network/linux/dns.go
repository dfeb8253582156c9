package linux

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/miekg/dns"

	metalv1 "freehold.dev/freehold/api/metal"
)

const (
	// queryTimeout bounds a whole query and upstreamTimeout each attempt.
	queryTimeout    = 8 * time.Second
	upstreamTimeout = 3 * time.Second
	// maxQueries limits concurrent queries per guest.
	maxQueries = 64
	// maxDatagram is the largest UDP message that avoids IP fragmentation.
	maxDatagram = 1232
)

// resolver is one guest's DNS server. It resolves the names of VMs, and forwards other queries to the host's name servers.
type resolver struct {
	services *services
	network  *Network
	inFlight chan struct{}
}

func (n *Network) newResolver(s *services) *resolver {
	return &resolver{s, n, make(chan struct{}, maxQueries)}
}

// dnsServer serves a resolver on one socket.
type dnsServer struct {
	server *dns.Server
	socket io.Closer
}

func (r *resolver) udpServer(c net.PacketConn) *dnsServer {
	return &dnsServer{&dns.Server{PacketConn: c, UDPSize: maxDatagram, Handler: r}, c}
}

func (r *resolver) tcpServer(l net.Listener) *dnsServer {
	return &dnsServer{&dns.Server{Listener: l, Handler: r, IdleTimeout: func() time.Duration { return queryTimeout }}, l}
}

func (r *dnsServer) serve() error {
	if err := r.server.ActivateAndServe(); err != nil {
		return fmt.Errorf("serve DNS: %w", err)
	}
	return net.ErrClosed
}

// Close stops the server, even if it has not started yet.
func (r *dnsServer) Close() error {
	// A canceled context keeps the shutdown from waiting for queries in progress.
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	_ = r.server.ShutdownContext(canceled)
	return r.socket.Close()
}

// ServeDNS implements dns.Handler.
func (r *resolver) ServeDNS(w dns.ResponseWriter, req *dns.Msg) {
	select {
	case r.inFlight <- struct{}{}:
		defer func() { <-r.inFlight }()
	default:
		// Drop the query; the guest will retry.
		return
	}
	_, datagram := w.RemoteAddr().(*net.UDPAddr)
	reply := r.resolve(req, datagram)
	if datagram {
		size := dns.MinMsgSize
		if o := req.IsEdns0(); o != nil {
			size = min(max(size, int(o.UDPSize())), maxDatagram)
		}
		reply.Truncate(size)
	}
	_ = w.WriteMsg(reply)
}

func (r *resolver) resolve(req *dns.Msg, datagram bool) *dns.Msg {
	failure := new(dns.Msg)
	spec := r.services.current.Load().spec
	if len(req.Question) != 1 || req.Opcode != dns.OpcodeQuery || !hasNameServer(spec) {
		return failure.SetRcode(req, dns.RcodeRefused)
	}
	if reply := answerFromZone(req, r.network.zoneFor(spec)); reply != nil {
		return reply
	}
	if spec.Egress != metalv1.EgressUplink { // DNS can be used as a tunnel
		return failure.SetRcode(req, dns.RcodeRefused)
	}
	if r.network.Isolated(r.services.slot) {
		return failure.SetRcode(req, dns.RcodeServerFailure)
	}
	config, err := dns.ClientConfigFromFile(r.network.Resolvers)
	if err != nil {
		return failure.SetRcode(req, dns.RcodeServerFailure)
	}
	ctx, cancel := context.WithTimeout(r.services.ctx, queryTimeout)
	defer cancel()
	for _, server := range config.Servers {
		if reply, err := r.exchange(ctx, net.JoinHostPort(server, config.Port), req, datagram); err == nil {
			reply.Id = req.Id
			return reply
		}
	}
	return failure.SetRcode(req, dns.RcodeServerFailure)
}

// exchange queries one upstream server. A new ID and source port keep the guest from spoofing the
// reply.
func (r *resolver) exchange(ctx context.Context, server string, req *dns.Msg, datagram bool) (*dns.Msg, error) {
	ctx, cancel := context.WithTimeout(ctx, upstreamTimeout)
	defer cancel()
	kind := "tcp"
	if datagram {
		kind = "udp"
	}
	raw, err := r.network.host.dial(ctx, kind, server)
	if err != nil {
		return nil, fmt.Errorf("connect to name server: %w", err)
	}
	defer func() { _ = raw.Close() }()
	defer context.AfterFunc(ctx, func() { _ = raw.Close() })()
	query := req.Copy()
	query.Id = dns.Id()
	conn := &dns.Conn{Conn: raw, UDPSize: dns.MaxMsgSize}
	if err := conn.WriteMsg(query); err != nil {
		return nil, fmt.Errorf("send DNS query: %w", err)
	}
	for {
		reply, err := conn.ReadMsg()
		if err != nil && reply == nil {
			return nil, fmt.Errorf("read DNS reply: %w", err)
		}
		// Ignore replies that do not match the query.
		if err == nil && isReplyTo(reply, query) {
			return reply, nil
		}
		if !datagram {
			return nil, errors.New("DNS reply does not match the query")
		}
	}
}

func isReplyTo(reply, query *dns.Msg) bool {
	return reply.Response && reply.Id == query.Id && len(reply.Question) == 1 && reply.Question[0] == query.Question[0]
}
