package talosim

import (
	"bytes"
	"context"
	"crypto/subtle"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"sync"
	"syscall"
	"time"
)

// peerPort is where networked machines exchange their state. It stands in for the ports of etcd,
// trustd and the kubelet.
const peerPort = "2380"

// exchangeState serves this machine's peers and polls the etcd members until the session ends.
func (s *session) exchangeState() {
	c := s.cluster
	defer c.peers.forget(func(netip.Addr, remote) bool { return true })
	listener, err := s.m.sim.listen("tcp4", net.JoinHostPort(s.m.Address().String(), peerPort))
	if err != nil {
		s.m.log.Error("failed to listen for other simulated machines", "error", err)
		return
	}
	server := &http.Server{Handler: http.HandlerFunc(s.servePeer), ReadTimeout: peerTimeout, IdleTimeout: time.Minute}
	client := &http.Client{Transport: &http.Transport{}, Timeout: peerTimeout}
	var wg sync.WaitGroup
	wg.Go(func() { _ = server.Serve(listener) })
	defer client.CloseIdleConnections()
	defer wg.Wait()
	defer server.Close()

	// start runs call in the background, so that an unreachable machine does not delay the others. It
	// does nothing while an earlier call to the same host is running.
	var busy sync.Map
	start := func(host string, call func()) {
		if _, running := busy.LoadOrStore(host, true); !running {
			wg.Go(func() {
				defer busy.Delete(host)
				call()
			})
		}
	}
	for again := true; again; again = sleep(s.ctx, s.m.sim.timing.NodeReady) {
		if c.peers.forget(func(_ netip.Addr, p remote) bool { return time.Since(p.lastSeen) > peerTimeout }) {
			c.notify.broadcast()
		}
		for _, m := range c.memberList() {
			if u, err := url.Parse(m.PeerURL); err == nil {
				addr, _ := netip.ParseAddr(u.Hostname())
				start(addr.String(), func() { s.exchangeWith(client, addr) })
			}
		}
		if c.hasQuorum(c.views()) {
			continue
		}
		start("endpoint", func() {
			if addr, err := s.machineAtEndpoint(); err == nil {
				s.exchangeWith(client, addr)
			}
		})
	}
}

// addressHeader holds the address of the machine whose API server has responded. It stands in for the
// endpoints of the Service "kubernetes", from which Talos learns the control plane's addresses.
const addressHeader = "Talosim-Address"

// machineAtEndpoint returns the address of a machine that serves the cluster's endpoint, which may be a load balancer.
func (s *session) machineAtEndpoint() (netip.Addr, error) {
	cfg, _ := s.config()
	req, err := http.NewRequestWithContext(s.ctx, http.MethodGet, cfg.Cluster().Endpoint().String(), nil)
	if err != nil {
		return netip.Addr{}, fmt.Errorf("build request for the endpoint: %w", err)
	}
	client := &http.Client{Timeout: peerTimeout, Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext:       (&net.Dialer{Timeout: 2 * time.Second}).DialContext,
		TLSClientConfig:   &tls.Config{RootCAs: certPool(cfg.Cluster().IssuingCA(), cfg.Cluster().AcceptedCAs())},
	}}
	resp, err := client.Do(req)
	if err != nil {
		return netip.Addr{}, err
	}
	defer resp.Body.Close()
	return netip.ParseAddr(resp.Header.Get(addressHeader))
}

func (s *session) exchangeWith(client *http.Client, addr netip.Addr) {
	if addr == s.m.Address() {
		return
	}
	var in message
	out, err := s.messageFor(addr)
	if err == nil {
		err = s.callPeer(client, addr.String(), out, &in)
	}
	if err == nil {
		err = s.cluster.receive(in)
	}
	if errors.Is(err, syscall.ECONNREFUSED) && s.cluster.peers.forget(func(a netip.Addr, _ remote) bool { return a == addr }) {
		s.cluster.notify.broadcast()
	}
	if err != nil && !errors.Is(err, context.Canceled) {
		s.m.log.Debug("failed to reach another simulated machine", "peer", addr, "error", err)
	}
}

func (s *session) callPeer(client *http.Client, host string, out, in any) error {
	body, err := json.Marshal(out)
	if err != nil {
		return fmt.Errorf("encode message for %s: %w", host, err)
	}
	req, err := http.NewRequestWithContext(s.ctx, http.MethodPost, "http://"+net.JoinHostPort(host, peerPort), bytes.NewReader(body))
	if err != nil {
		return fmt.Errorf("build request for %s: %w", host, err)
	}
	cfg, _ := s.config()
	req.Header.Set("Authorization", cfg.Machine().Security().Token())
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s returned %s", host, resp.Status)
	}
	return json.NewDecoder(resp.Body).Decode(in)
}

// servePeer exchanges messages with a machine that has the cluster's token.
func (s *session) servePeer(w http.ResponseWriter, r *http.Request) {
	cfg, _ := s.config()
	if subtle.ConstantTimeCompare([]byte(r.Header.Get("Authorization")), []byte(cfg.Machine().Security().Token())) != 1 {
		http.Error(w, "wrong machine token", http.StatusForbidden)
		return
	}
	var in, out message
	err := json.NewDecoder(r.Body).Decode(&in)
	if err == nil {
		err = s.cluster.receive(in)
	}
	if err == nil {
		out, err = s.messageFor(in.Machine.Spec.Address)
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	_ = json.NewEncoder(w).Encode(out)
}
