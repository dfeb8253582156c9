package bento

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"time"

	"go.yaml.in/yaml/v4"
	"golang.org/x/sys/unix"

	hubv1 "freehold.dev/freehold/api/hub"
)

// sharedServer is the HTTP server that the top-level field http configures. It runs only if a
// component needs it, because configs tend to name the same port and a node runs many of them.
type sharedServer struct {
	Address  string `json:"address"`
	CertFile string `json:"cert_file,omitempty"`
	KeyFile  string `json:"key_file,omitempty"`
}

const (
	defaultAddress = "0.0.0.0:4195"
	listenTimeout  = 5 * time.Second
	listenPoll     = 10 * time.Millisecond
)

// configureServer restores the top-level field http, which load has removed, if a component needs it.
// key and http are nil if the config omits the field. add loads a part of the config.
func (p *pipeline) configureServer(key, http *yaml.Node, add func(*yaml.Node, *field)) {
	i := slices.IndexFunc(p.components, func(c *instance) bool {
		if c.name == "http_server" {
			return text(c.config, "address") == ""
		}
		return c.name == "dynamic"
	})
	if i < 0 {
		if key != nil && text(http, "enabled") != "false" {
			p.warnf(key, "http is ignored: it applies only to dynamic, and to http_server without an address")
		}
		return
	}
	user := p.components[i]
	if key == nil {
		key = newScalar("!!str", "http")
		http = &yaml.Node{Kind: yaml.MappingNode}
	}
	if k, v := remove(http, "debug_endpoints"); k != nil && v.Value != "false" {
		p.warnf(k, "http.debug_endpoints is ignored: the endpoints would reveal secrets")
	}
	add(http, rootField().child("http"))
	p.root.Content = append(p.root.Content, key, http)
	if lookup(http, "enabled") == nil && http.Kind == yaml.MappingNode {
		http.Content = append(http.Content, newScalar("!!str", "enabled"), newScalar("!!bool", "true"))
	} else if text(http, "enabled") == "false" {
		p.warnf(user.key, "%s is unreachable, because it has no address and http.enabled is false", user.name)
		return
	}
	if text(http, "address") == "" {
		remove(http, "address")
		p.warnf(user.key, "%s listens on %s, which only one stream of a node can use: set http.address", user.name, defaultAddress)
	}
	p.server = &sharedServer{cmp.Or(text(http, "address"), defaultAddress), text(http, "cert_file"), text(http, "key_file")}
}

func listenFailure(err error) *hubv1.Failure {
	return &hubv1.Failure{Class: hubv1.ClassTransient, Code: "listen_failed", Message: err.Error()}
}

// probe returns the error that starting the server would cause. Bento itself discards that error.
func (s *sharedServer) probe(ctx context.Context) error {
	if s.CertFile != "" && s.KeyFile != "" {
		if _, err := tls.LoadX509KeyPair(s.CertFile, s.KeyFile); err != nil {
			return fmt.Errorf("load http.cert_file and http.key_file: %w", err)
		}
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", s.Address)
	if err != nil {
		return err
	}
	return l.Close()
}

// await waits until this process listens on the server's port. Another process may have taken the port
// since the probe, so connecting to it would prove nothing.
func (s *sharedServer) await(ctx context.Context) error {
	address, err := net.ResolveTCPAddr("tcp", s.Address)
	if err != nil {
		return fmt.Errorf("resolve http.address: %w", err)
	}
	tick := time.NewTicker(listenPoll)
	defer tick.Stop()
	for deadline := time.After(listenTimeout); address.Port != 0 && !listensOn(address.Port); {
		select {
		case <-tick.C:
		case <-deadline:
			return cmp.Or(s.probe(ctx), fmt.Errorf("HTTP server did not listen on %s within %s", s.Address, listenTimeout))
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func listensOn(port int) bool {
	entries, _ := os.ReadDir("/proc/self/fd")
	return slices.ContainsFunc(entries, func(e os.DirEntry) bool {
		fd, _ := strconv.Atoi(e.Name())
		address, _ := unix.Getsockname(fd)
		switch a := address.(type) {
		case *unix.SockaddrInet4:
			return a.Port == port
		case *unix.SockaddrInet6:
			return a.Port == port
		}
		return false
	})
}
