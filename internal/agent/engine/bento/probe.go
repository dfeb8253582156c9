package bento

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"
	"golang.org/x/sys/unix"
)

const (
	probePeriod  = 5 * time.Second
	probeTimeout = 4 * time.Second
	maxAddresses = 8
	// loginPeriod is how long a successful login is trusted. It costs the server more than a bare connection.
	loginPeriod = time.Minute
)

// addressFields are the fields in which Bento's inputs and outputs name their servers.
var addressFields = []string{
	"url", "urls", "address", "addresses", "seed_brokers", "endpoint", "nsqd_tcp_address", "nsqd_tcp_addresses",
	"lookupd_http_addresses",
}

// unprobed lists the components that are never probed. They either listen for connections themselves,
// or have peers for which a bare connection has side effects.
var unprobed = []string{"http_server", "socket_server", "socket", "sftp"}

// defaultPorts is keyed by URL scheme or, for an address without one, by component type.
var defaultPorts = map[string]string{
	"http": "80", "https": "443", "ws": "80", "wss": "443", "amqp": "5672", "amqps": "5671", "nats": "4222",
	"redis": "6379", "rediss": "6379", "postgres": "5432", "postgresql": "5432", "mysql": "3306", "kafka_franz": "9092",
	"mongodb": "27017",
}

var (
	// urlAuthority is more lenient than url.Parse, because a path may contain interpolations.
	urlAuthority = regexp.MustCompile(`^(?:([a-z0-9+]+)://)?(?:[^/?#]*@)?([\w.-]+|\[[0-9a-fA-F:.]+\])(?::(\d+))?(?:[/?#]|$)`)
	mysqlAddress = regexp.MustCompile(`(?:^|@)(tcp|unix)\(([^)]+)\)/[^/]*$`)
	dsnSetting   = regexp.MustCompile(`(\w+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|(\S*))`)
)

// target is the servers of an input or output.
type target struct {
	// addresses are alternatives. Each is host:port or the path of a Unix socket.
	addresses []string
	// limitDials means that the server counts bare connections against the client: MySQL blocks a host
	// after max_connect_errors of them.
	limitDials bool
}

// targetOf returns the servers in a component's fields, leaving out those that it cannot determine.
func targetOf(typ string, conf *yaml.Node) (t target) {
	if slices.Contains(unprobed, typ) || text(conf, "proxy_url") != "" {
		return t
	}
	if typ == "mongodb" {
		return mongoTarget(text(conf, "url"))
	}
	if dsn := text(conf, "dsn"); dsn != "" {
		driver := text(conf, "driver")
		if a := databaseAddress(driver, dsn); a != "" {
			t = target{addresses: []string{a}, limitDials: driver == "mysql"}
		}
		return t
	}
	for _, field := range addressFields {
		for _, value := range append(descend(conf, "", field), descend(conf, "", field+".*")...) {
			list := []string{value.node.Value}
			if typ != "http_client" && typ != "websocket" {
				list = strings.Split(value.node.Value, ",")
			}
			for _, item := range list {
				if a := serverAddress(typ, strings.TrimSpace(item)); a != "" && len(t.addresses) < maxAddresses {
					t.addresses = append(t.addresses, a)
				}
			}
		}
	}
	return t
}

// serverAddress returns the host:port of a URL or address, or "" if it is unknown or behind a proxy.
func serverAddress(defaultScheme, text string) string {
	m := urlAuthority.FindStringSubmatch(text)
	if m == nil {
		return ""
	}
	scheme, host, explicitPort := m[1], m[2], m[3]
	port := cmp.Or(explicitPort, defaultPorts[cmp.Or(scheme, defaultScheme)])
	if port == "" {
		return ""
	}
	address := host + ":" + port
	httpScheme := strings.Replace(scheme, "ws", "http", 1) // ws and wss use the HTTP proxy settings
	proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: httpScheme, Host: address}})
	if proxy != nil {
		return ""
	}
	return address
}

func databaseAddress(driver, dsn string) string {
	switch {
	case driver == "mysql":
		m := mysqlAddress.FindStringSubmatch(dsn)
		if m == nil {
			return ""
		}
		if m[1] == "unix" {
			return m[2]
		}
		return serverAddress(driver, m[2])
	case driver != "postgres":
		return ""
	case strings.HasPrefix(dsn, "postgres"):
		if strings.Contains(dsn, "host=") || strings.Contains(dsn, "port=") {
			return ""
		}
		return serverAddress(driver, dsn)
	}
	settings := map[string]string{"port": defaultPorts[driver]}
	for _, m := range dsnSetting.FindAllStringSubmatch(dsn, -1) {
		name, quoted, unquoted := m[1], m[2], m[3]
		settings[name] = quoted + unquoted // at most one of them is set
	}
	if strings.HasPrefix(settings["host"], "/") {
		return settings["host"] + "/.s.PGSQL." + settings["port"]
	}
	return serverAddress(driver, net.JoinHostPort(settings["host"], settings["port"]))
}

// prober checks the servers of one component. Many clients reconnect silently or connect only to
// write, so Bento does not see their outages.
type prober struct {
	target
	// resolved caches the IP addresses of the servers.
	resolved []netip.AddrPort
	// dialed means that the latest check succeeded by dialing.
	dialed bool

	login loginFunc
	// loggedInAt is when the credentials last worked. It is zero after a failed check.
	loggedInAt time.Time
	// pendingLogin is the result of a login that is still in progress, or nil.
	pendingLogin chan error
}

// check returns an error if none of the servers is reachable, or if the login fails. Once that has
// succeeded, it connects only if the process has no working connection to any of them.
func (p *prober) check(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	peers := livePeers()
	connected := func(a netip.AddrPort) bool { return peers[a] }
	if !slices.ContainsFunc(p.resolved, connected) {
		p.resolve(ctx)
	}
	hasConnection := slices.ContainsFunc(p.resolved, connected)
	// The connection may be that of another component, with other credentials.
	unverified := p.login != nil && p.loggedInAt.IsZero()
	if hasConnection && !unverified {
		p.dialed = false
		return nil
	}
	canDial := len(p.addresses) > 0 && !p.limitDials
	var err error
	if p.login != nil && (!canDial || time.Since(p.loggedInAt) >= loginPeriod) {
		err = p.awaitLogin(ctx)
		p.loggedInAt = time.Now()
	} else {
		err = p.dialAny(ctx)
	}
	if err == nil {
		return nil
	}
	p.loggedInAt = time.Time{}
	if hasConnection && connectionLimit.MatchString(err.Error()) {
		return nil // only the probe is one too many
	}
	return err
}

var connectionLimit = regexp.MustCompile(`(?i)too many (clients|connections)|connection slots|max_user_connections`)

// awaitLogin returns when ctx ends, even though PostgreSQL's driver ignores that during its handshake.
// The next call then waits for the same attempt.
func (p *prober) awaitLogin(ctx context.Context) error {
	if p.pendingLogin == nil {
		result := make(chan error, 1)
		p.pendingLogin = result
		go func() {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), stallAfter)
			defer cancel()
			result <- p.login(ctx)
		}()
	}
	select {
	case err := <-p.pendingLogin:
		p.pendingLogin = nil
		if err != nil {
			return fmt.Errorf("log in: %w", err)
		}
		return nil
	case <-ctx.Done():
		return fmt.Errorf("log in: no response within %s", probeTimeout)
	}
}

func (p *prober) dialAny(ctx context.Context) (err error) {
	if p.limitDials && p.dialed {
		return nil
	}
	results := make(chan error, len(p.addresses))
	for _, address := range p.addresses {
		go func() { results <- dial(ctx, address) }()
	}
	for range p.addresses {
		if err = <-results; err == nil {
			break
		}
	}
	p.dialed = err == nil
	return err
}

func (p *prober) resolve(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout/2)
	defer cancel()
	p.resolved = nil
	for _, address := range p.addresses {
		host, portText, _ := net.SplitHostPort(address)
		port, err := strconv.ParseUint(portText, 10, 16)
		if err != nil {
			continue
		}
		ips, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host) // dial reports the error
		for _, ip := range ips {
			p.resolved = append(p.resolved, netip.AddrPortFrom(ip.Unmap(), uint16(port)))
		}
	}
}

func dial(ctx context.Context, address string) error {
	network := "tcp"
	if strings.HasPrefix(address, "/") {
		network = "unix"
	}
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return err
	}
	return conn.Close()
}

// livePeers returns the remote addresses of the process's established TCP connections, except those
// whose data or keepalives go unanswered.
func livePeers() map[netip.AddrPort]bool {
	peers := map[netip.AddrPort]bool{}
	entries, _ := os.ReadDir("/proc/self/fd")
	for _, entry := range entries {
		fd, _ := strconv.Atoi(entry.Name())
		info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		if err != nil || info.State != unix.BPF_TCP_ESTABLISHED || info.Retransmits > 0 || info.Probes > 0 {
			continue
		}
		peer, _ := unix.Getpeername(fd)
		switch peer := peer.(type) {
		case *unix.SockaddrInet4:
			peers[netip.AddrPortFrom(netip.AddrFrom4(peer.Addr), uint16(peer.Port))] = true
		case *unix.SockaddrInet6:
			peers[netip.AddrPortFrom(netip.AddrFrom16(peer.Addr).Unmap(), uint16(peer.Port))] = true
		}
	}
	return peers
}
