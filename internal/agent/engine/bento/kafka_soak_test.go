//go:build integration && soak

//soak:part stream-scenarios

package bento_test

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// In every case the seed broker accepts connections, so probes find nothing wrong. The inputs have no
// consumer group, whose own errors would reveal some of the failures.
func TestKafkaInputReportsUnusableBroker(t *testing.T) {
	t.Parallel()
	observe := func(t *testing.T, address, settings string) *observed {
		return newNode(t).observe("logger: {level: DEBUG}\n" +
			`input: {kafka_franz: {seed_brokers: ["` + address + `"], topics: ["orders:0"], consumer_group: "", ` + settings + "}}\n" + dropOutput)
	}
	broker := services.Kafka(t, "orders").Address
	t.Run("TLS", func(t *testing.T) {
		t.Parallel()
		r := observe(t, broker, "tls: {enabled: true}")
		if p := r.problem(); !strings.Contains(p.Message, "unable to open connection") || r.component("input").Errors == 0 {
			t.Errorf("problem = %+v, metrics = %+v", p, r.Metrics())
		}
	})
	t.Run("wrong advertised address", func(t *testing.T) {
		t.Parallel()
		advertised := "127.0.0.1:" + services.Port(t)
		r := observe(t, startKafkaProxy(t, broker, advertised).address, "")
		if p := r.problem(); !strings.Contains(p.Message, advertised) {
			t.Errorf("problem = %+v", p)
		}
	})
	t.Run("outage behind a proxy", func(t *testing.T) {
		t.Parallel()
		proxy := startKafkaProxy(t, broker, "")
		r := observe(t, proxy.address, "")
		wait.Until(t, "the client logs a response", func() (string, bool) {
			log := r.node.log.String()
			return log, strings.Contains(log, "DEBUG read Fetch v")
		})
		proxy.down.Store(true)
		r.problem()
		proxy.down.Store(false)
		r.recovered()
	})
}

// kafkaProxy is a load balancer in front of one broker.
type kafkaProxy struct {
	address string
	// down makes the proxy close each connection instead of forwarding a response.
	down atomic.Bool
}

// startKafkaProxy replaces the broker's port in responses with that of advertised, or else its own.
func startKafkaProxy(t *testing.T, broker, advertised string) *kafkaProxy {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	p := &kafkaProxy{address: listener.Addr().String()}
	if advertised == "" {
		advertised = p.address
	}
	encode := func(address string) []byte {
		a := netip.MustParseAddrPort(address)
		return binary.BigEndian.AppendUint32([]byte(a.Addr().String()), uint32(a.Port()))
	}
	forward := func(client net.Conn) {
		defer client.Close()
		server, err := net.Dial("tcp", broker)
		if err != nil {
			return
		}
		defer server.Close()
		go func() { _, _ = io.Copy(server, client) }()
		var size uint32
		for binary.Read(server, binary.BigEndian, &size) == nil && !p.down.Load() {
			response := binary.BigEndian.AppendUint32(nil, size)
			response = append(response, make([]byte, size)...)
			if _, err := io.ReadFull(server, response[4:]); err != nil {
				return
			}
			_, _ = client.Write(bytes.ReplaceAll(response, encode(broker), encode(advertised)))
		}
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go forward(client)
		}
	}()
	return p
}
