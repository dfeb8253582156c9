//go:build integration

package bento_test

import (
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	mqtt "github.com/eclipse/paho.mqtt.golang"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMQTTSessionUsesTLSAndWill(t *testing.T) {
	t.Parallel()
	n, broker := newNode(t), services.Mosquitto(t)
	address, certificate := terminateTLS(t, broker.Address)
	pipeline := func(tls string) string {
		return fmt.Sprintf(`input: {mqtt: {urls: ["ssl://%s"], topics: [orders], client_id: reader, clean_session: false,
  tls: {enabled: true, %s}, will: {enabled: true, topic: status, payload: gone}}}`, address, tls) + "\n" + dropOutput
	}
	if p := n.observe(pipeline("")).problem(); !strings.Contains(p.Message, "unknown authority") {
		t.Errorf("problem without the CA = %+v", p)
	}

	wills := make(chan string, 1)
	watcher := mqtt.NewClient(mqtt.NewClientOptions().AddBroker("tcp://" + broker.Address))
	await := func(what string, token mqtt.Token) {
		if wait.Receive(t, what, token.Done()); token.Error() != nil {
			t.Fatal(token.Error())
		}
	}
	await("the watcher connects", watcher.Connect())
	defer watcher.Disconnect(0)
	await("the watcher subscribes", watcher.Subscribe("status", 1, func(_ mqtt.Client, m mqtt.Message) { wills <- string(m.Payload()) }))
	r := n.start(pipeline(fmt.Sprintf("root_cas: %q", certificate)))
	n.ready(r)
	n.kill(r)
	if got := wait.Receive(t, "the will is published", wills); got != "gone" {
		t.Errorf("will = %q", got)
	}
}

func TestMQTTSessionDropsFormerTopics(t *testing.T) {
	t.Parallel()
	n, broker := newNode(t), services.Mosquitto(t)
	publisher := mqtt.NewClient(mqtt.NewClientOptions().AddBroker("tcp://" + broker.Address))
	wait.Receive(t, "the publisher connects", publisher.Connect().Done())
	defer publisher.Disconnect(0)
	for _, topic := range []string{"a", "b", "a"} {
		sink := filepath.Join(t.TempDir(), "sink")
		r := n.start(fmt.Sprintf(`input: {mqtt: {urls: ["tcp://%s"], topics: [%s], client_id: reader, clean_session: false}}
output: {file: {path: %q}}`, broker.Address, topic, sink))
		n.ready(r)
		wait.Until(t, "only topic "+topic+" arrives", func() (string, bool) {
			for _, to := range []string{"a", "b"} {
				wait.Receive(t, "a message is published", publisher.Publish(to, 1, false, to).Done())
			}
			got, _ := os.ReadFile(sink)
			return string(got), strings.HasSuffix(string(got), strings.Repeat(topic+"\n", 10))
		})
		n.kill(r)
	}
}

func TestMQTTSessionWithMisspelledTopicLosesNothing(t *testing.T) {
	t.Parallel()
	n, broker := newNode(t), services.Mosquitto(t)
	services.SubscribeMQTT(t, broker, "reader", "orders/+")
	for _, version := range []struct {
		topic    string
		received int64
	}{{"orders/+", 5}, {"odrers/+", 0}, {"odrers/+", 0}, {"orders/#", 5}} {
		r := n.observe(fmt.Sprintf(`input: {mqtt: {urls: ["tcp://%s"], topics: [%q], client_id: reader, clean_session: false}}`, broker.Address, version.topic))
		n.ready(r)
		services.PublishMQTT(t, broker, "orders/eu", 1, 5, strconv.Itoa)
		r.awaitMetrics("all are delivered", func(m hubv1.Metrics) bool { return m.Flow.Delivered >= 5 })
		n.stop(r)
		if flow := r.Metrics().Flow; min(flow.Received, 5) != version.received {
			t.Errorf("%s: flow = %+v", version.topic, flow)
		}
	}
}

// terminateTLS forwards TLS connections to backend. It returns its address and PEM certificate.
func terminateTLS(t *testing.T, backend string) (address string, certificate []byte) {
	issuer := httptest.NewTLSServer(nil)
	issuer.Close()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: issuer.TLS.Certificates})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	forward := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		to.Close()
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			if server, err := net.Dial("tcp", backend); err == nil {
				go forward(server, client)
				go forward(client, server)
			}
		}
	}()
	return listener.Addr().String(), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issuer.Certificate().Raw})
}
