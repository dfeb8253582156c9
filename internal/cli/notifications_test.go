package cli

import (
	"bufio"
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/notify/delivery"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// inbox receives notifications, except at URLs that contain "dead".
type inbox struct {
	mu       sync.Mutex
	messages []string
}

func (i *inbox) install(c *server.Config) {
	c.Hooks.Notify = func(_ context.Context, url string, m delivery.Message) error {
		if strings.Contains(url, "dead") {
			return errors.New("connection refused")
		}
		i.mu.Lock()
		defer i.mu.Unlock()
		i.messages = append(i.messages, m.Title+"\n"+m.Body)
		return nil
	}
}

// one lets time pass, and returns the only message since the last call.
func (i *inbox) one(t *testing.T, d time.Duration) string {
	t.Helper()
	<-time.After(d)
	i.mu.Lock()
	defer i.mu.Unlock()
	messages := i.messages
	i.messages = nil
	if len(messages) != 1 {
		t.Fatalf("got %d messages, want 1:\n%s", len(messages), strings.Join(messages, "\n"))
	}
	t.Log(messages[0])
	return messages[0]
}

func TestNotificationChannel(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var received inbox
		s := newShellOn(t, servertest.NewInMemory(t, offline, received.install))
		s.httpClient = s.server.HTTPClient
		s.ok("create", "notification-channel", "ops", "--url-file", s.file("ops.url", "https://example.com/hunter2\n"))
		has(t, s.okLine("test notification-channel/ops"), "delivered a test message")
		has(t, received.one(t, 0), "test message", "to the channel ops")

		s.stdin = "ntfy://dead.example.com/hunter2"
		s.okLine("create notification-channel phone --url-file -")
		has(t, s.fails("test", "notification-channel", "phone"), "cannot deliver", "connection refused")
		has(t, received.one(t, 2*time.Minute), "notification-channel/phone is failing", "connection refused")
		has(t, s.ok("status"), "notification-channel/phone: failing")
		s.okLine("label notification-channel phone team=ops")
		s.fails("test", "notification-channel", "phone") // it has kept its URL

		raw := s.server.RawClient(t, s.server.Token)
		watch := raw.Open(t.Context(), http.MethodGet, "/api/v1/notification-channels?watch=true", nil)
		event, err := bufio.NewReader(watch.Body).ReadString('\n')
		must(t, errors.Join(err, watch.Body.Close()))
		s.stdin = "{kind: NotificationChannel, metadata: {name: ops}, spec: {url: 'https://example.com/hunter22'}}"
		outputs := []string{event, s.okLine("diff -f -"), s.okLine("export --all --include-sensitive")}
		has(t, outputs[2], "spec.url is left out")
		for _, path := range []string{"notification-channels", "notification-channels/events", "audit", "events", "summaries"} {
			response := raw.Open(t.Context(), http.MethodGet, "/api/v1/"+path, nil)
			body, err := io.ReadAll(response.Body)
			must(t, errors.Join(err, response.Body.Close()))
			has(t, string(body), "phone")
			outputs = append(outputs, string(body))
		}
		s.okLine("support-bundle bundle.tar.gz")
		bundle := readBundle(t, "bundle.tar.gz")
		has(t, bundle["objects/notification-channels.json"], "phone")
		outputs = slices.AppendSeq(outputs, maps.Values(bundle))
		s.stdin = "smtp://ada:hunter2@example.com"
		refusal := s.fails("set", "notification-channel", "ops", "--url-file", "-")
		has(t, refusal, "spec.url", "fromAddress missing")
		for _, output := range append(outputs, refusal, s.fails("set", "notification-channel", "ops", "--url-file", "https://a.b/hunter2")) {
			if strings.Contains(output, "hunter2") || strings.Contains(output, `"url"`) {
				t.Errorf("the URL is in:\n%s", output)
			}
		}

		s.stdin = "{kind: NotificationChannel, metadata: {name: ops}, spec: {url: 'https://example.com/hunter2'}}"
		has(t, s.okLine("apply -f -"), "unchanged")
		s.okLine("delete notification-channel phone --yes")
		has(t, received.one(t, 2*time.Minute), "notification-channel/phone no longer exists")
	})
}

func TestDeadHostCausesOneNotification(t *testing.T) {
	var received inbox
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.stdin = "https://example.com"
		s.okLine("create notification-channel ops --url-file -")
		s.okLine("cordon host h2")
		s.okLine("create volume data --size 64Mi")
		s.okLine("create vm web --image debian --labels app=web --wait")
		s.okLine("attach volume data --vm web --wait")
		s.okLine("create vm-snapshot before --vm web --wait")
		s.okLine("create load-balancer www --selector app=web --port 80 --wait")
		s.okLine("create vm edge --image debian --stream-node")
		<-time.After(20 * time.Second)
		s.okLine("uncordon host h2")

		// No controller of the cloud runs, so this sets what they would observe.
		setTenant := func(status meta.ConditionStatus, reason string) {
			conditions := []meta.Condition{{Type: meta.ConditionReady, Status: status, Reason: reason}}
			servertest.Put(t, s.server, cloud.Machines, "m1", func(m *cloud.Machine) {
				m.Labels = map[string]string{cloudv1.LabelTenant: "prod"}
				m.Spec.ManagementAddress = atlastest.Get(r, atlas.VMs, "web").Status.PublicIPv4.String()
				m.Status.ObservedGeneration = 1
				m.Status.Conditions = conditions
			})
			if status == meta.ConditionFalse {
				<-time.After(time.Minute)
				conditions = []meta.Condition{{Type: cloudv1.ConditionMachinesUnreachable, Status: meta.ConditionTrue}}
			}
			servertest.Put(t, s.server, cloud.Tenants, "prod", func(tenant *cloud.Tenant) {
				tenant.Status.ObservedGeneration = 1
				tenant.Status.Conditions = conditions
			})
		}
		r.Host("h1").SetDown(true)
		servertest.Put(t, s.server, hub.Nodes, "edge", func(n *hub.Node) { n.Status.Presence = hubv1.PresenceOffline })
		<-time.After(time.Minute)
		setTenant(meta.ConditionFalse, "Unreachable")
		has(t, s.ok("status"), "tenant/prod: failing", "node/edge: failing", "volume/data: failing")
		has(t, received.one(t, 20*time.Minute), "Freehold: host/h1 is failing", "Next: Check that metald is running",
			"virtual-machine/web", "volume/data", "node/edge", "machine/prod/")

		r.Host("h1").SetDown(false)
		<-time.After(2 * time.Minute)
		setTenant(meta.ConditionTrue, "")
		servertest.Remove(t, s.server, hub.Nodes, "edge")
		has(t, received.one(t, 10*time.Minute), "host/h1 is healthy again", "tenant/prod")
	}, received.install)
}

func TestWarningIsNotHiddenByAnEarlierOne(t *testing.T) {
	var received inbox
	configure := func(c *server.Config) {
		received.install(c)
		c.Version = "v1.2.0"
	}
	withEverything(t, configure, func(t *testing.T, s *shell, hosts map[string]*atlastest.Host) {
		s.stdin = "https://example.com"
		s.okLine("create notification-channel ops --url-file -")
		warn := func(conditionType, message string) {
			servertest.Put(t, s.server, cloud.Tenants, "prod", func(tenant *cloud.Tenant) {
				tenant.Status.ObservedGeneration = 1
				tenant.Status.Conditions = append(tenant.Status.Conditions, meta.Condition{Type: conditionType, Status: meta.ConditionTrue, Message: message})
			})
		}
		warn(cloudv1.ConditionPaused, "it is paused")
		hosts["h1"].SetVersion("v1.4.1")
		has(t, received.one(t, 5*time.Minute), "it is paused", "metald v1.4.1 is too new")

		warn(cloudv1.ConditionCAExpiring, "the etcd CA expires")
		has(t, received.one(t, 15*time.Minute), "the etcd CA expires")

		hosts["h1"].SetRenewalError("no route to the server")
		has(t, received.one(t, 65*time.Minute), "the host's certificate expires", "no route to the server")
	})
}

func TestExpiryOfTheRegionalCAIsNotified(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var received inbox
		data := server.DataDir(t.TempDir())
		start := func() *servertest.Server {
			return servertest.NewInMemory(t, offline, received.install, func(c *server.Config) { c.Data = data })
		}
		s := newShellOn(t, start())
		s.httpClient = s.server.HTTPClient
		s.stdin = "https://example.com"
		s.okLine("create notification-channel ops --url-file -")
		s.server.Stop()
		<-time.After((10*365 - 170) * 24 * time.Hour)
		start()
		has(t, received.one(t, 2*time.Minute), "server/region-ca", "freehold rotate region-ca")
	})
}
