package cli

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/notify/delivery"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// readBundle returns the files of a support bundle by their names within its directory.
func readBundle(t *testing.T, path string) map[string]string {
	t.Helper()
	data, err := os.ReadFile(path)
	must(t, err)
	unzipped, err := gzip.NewReader(bytes.NewReader(data))
	must(t, err)
	files, archive := map[string]string{}, tar.NewReader(unzipped)
	for {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return files
		}
		must(t, err)
		content, err := io.ReadAll(archive)
		must(t, err)
		_, name, _ := strings.Cut(header.Name, "/")
		files[name] = string(content)
	}
}

// reveals reports whether text has secret, either as it is or anywhere within something in base64.
func reveals(text, secret string) bool {
	for offset := range 3 {
		encoded := base64.RawStdEncoding.EncodeToString([]byte(strings.Repeat("x", offset) + secret))
		if strings.Contains(text, encoded[4:len(encoded)-1]) { // the ends depend on what surrounds the secret
			return true
		}
	}
	return strings.Contains(text, secret)
}

func serveHostLog(h *atlastest.Host, lines ...string) {
	h.Handle("GET /v1/log", func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(meta.ProcessLog{Lines: lines})
	})
}

// recorder copies a response.
type recorder struct {
	http.ResponseWriter
	copy io.Writer
}

func (r recorder) Write(p []byte) (int, error) {
	_, _ = r.copy.Write(p)
	return r.ResponseWriter.Write(p)
}

func (r recorder) Unwrap() http.ResponseWriter { return r.ResponseWriter }

// withEverything runs test with the hosts h1 and h2, the image debian, the Ceph pool ceph, and a kind
// that the CLI does not know.
func withEverything(t *testing.T, edit func(*server.Config), test func(*testing.T, *shell, map[string]*atlastest.Host)) {
	type spec struct {
		Address string `json:"address"`
		Phrase  string `json:"phrase"`
	}
	type status struct {
		meta.Readiness
		Echo string `json:"echo"`
	}
	gadgets := &resource.Definition[spec, status]{
		Info: &resource.Info{Kind: "Gadget", Singular: "gadget", Plural: "gadgets", Storage: store.Kind{Name: "gadget"}},
		Derive: func(g *meta.Resource[spec, status]) {
			g.Status = status{resource.Ready(g.Metadata), g.Spec.Phrase}
		},
	}
	bubble.Test(t, func(t *testing.T) {
		var region *atlastest.Region
		s := newShellOn(t, servertest.NewInMemory(t, offline, edit, func(c *server.Config) {
			c.Hooks.Resources = resource.Registry{gadgets}
			c.Hooks.OpenCeph = func(client ceph.Client) pools.Cluster { return region.OpenCeph(client) }
			c.Hooks.Connect = func(h *atlas.Host) *metal.Client { return region.Connect(h) }
		}))
		s.httpClient, region = s.server.HTTPClient, atlastest.NewRegionIn(t, s.server.Store)
		hosts := map[string]*atlastest.Host{"h1": region.AddHost("h1", atlastest.Capacity(8192)), "h2": region.AddHost("h2", atlastest.Capacity(4096))}
		s.file("disk.raw", disk)
		s.file("key", atlastest.CephKey)
		s.okLine("create image debian --file disk.raw")
		s.okLine("create storage-pool ceph --ceph-monitors 192.0.2.1 --ceph-pool vms --ceph-user server --ceph-key-file key")
		test(t, s, hosts)
	})
}

func TestSupportBundleOmitsSecrets(t *testing.T) {
	rootKey := base64.StdEncoding.EncodeToString([]byte("\x8f\x01 a root key of exactly 32 bytes"[:32]))
	const channelKey = "xoxb-1234567890-Zq81LmW0pXv7Tn42KdEs"
	configure := func(c *server.Config) {
		c.RootKey = rootKey
		c.LogLevel = "warn"
		c.Hooks.Notify = func(_ context.Context, url string, _ delivery.Message) error {
			return fmt.Errorf("it went wrong with %s and %s", url, channelKey) // unlike delivery.Send, which redacts its errors
		}
	}
	withEverything(t, configure, func(t *testing.T, s *shell, hosts map[string]*atlastest.Host) {
		manifests, err := os.ReadFile(filepath.Join(testdata, "secrets.yaml"))
		must(t, err)
		// The API returns these to an administrator. They look like ordinary words, so their shape does not protect them.
		readable := slices.Compact(slices.Sorted(slices.Values(plantedPattern.FindAllString(string(manifests), -1))))
		agent := s.enroll("edge")
		s.stdin = string(manifests)
		s.okLine("apply -f -")
		readable = append(readable, "planted-in-kernel-args")
		// The API would have to register kernel arguments with an image factory.
		servertest.Put(t, s.server, cloud.Tenants, "prod", func(t *cloud.Tenant) { t.Spec.KernelArgs = []string{"option=planted-in-kernel-args"} })
		// Only an event still has the first of these values.
		s.okLine(`patch vm/web -p {"spec":{"metadata":{"former":"former-value"}}}`)
		s.okLine(`patch vm/web -p {"spec":{"metadata":{"former":null}}}`)

		// The API never returns these, so the command cannot know them.
		keys := []string{
			rootKey, atlastest.CephKey, s.server.Token, "wJalrXUtnFEMI/K7MDENG/bPxRfiCY", channelKey,
			"k3v9qa.w81hd0zp5mc7x2rb", // a Talos or Kubernetes bootstrap token
			strings.TrimSpace(s.okLine("create token ci")),
			s.okLine("create host-token h3 -o jsonpath={.status.token}"),
			s.okLine("create node-token fleet -o jsonpath={.status.token}"),
			s.okLine("create node later -o jsonpath={.enrollment_token}"),
		}
		for i := range keys {
			keys[i] = strings.TrimSpace(keys[i])
		}
		// These reach the command only with a label, in a URL, or in a field that it omits.
		labeled := []string{"former-value", "database-password", "printed-password", "hidden-topic", "mistyped-password"}
		unquoted := append([]string{servertest.Password, "hidden-password", "hidden-stream-secret"}, labeled...)
		s.stdin = servertest.Password
		s.fails("login", s.server.URL, "--username", "mistyped-password", "--password-stdin")

		// Every message and log quotes all of them, also in base64.
		var quotes []string
		for _, secret := range slices.Concat(readable, keys) {
			quotes = append(quotes, secret, base64.StdEncoding.EncodeToString([]byte(secret)), base64.StdEncoding.EncodeToString([]byte("ada:"+secret)))
		}
		quote := "it went wrong with postgres://ada:database-password@db/main and " + strings.Join(quotes, " ")
		record, err := json.Marshal(map[string]string{"level": "ERROR", "msg": "it went wrong", "error": quote, "novel": "printed-password"})
		must(t, err)
		serveHostLog(hosts["h1"], string(record))
		serveHostLog(hosts["h2"])
		s.server.Logger.Error("it went wrong", "error", quote)
		s.file("old.log", "freehold ready  user=admin  password=printed-password\n"+quote+"\n")
		s.setTenantStatus("prod", cloudv1.TenantStatus{Conditions: condition(meta.ConditionStalled, meta.ConditionTrue, quote)})
		s.putApply(cloudv1.Apply{ID: "one", Result: "failed", Error: quote})
		s.stub("GET /api/v1/tenants/prod/applies/one/log", http.StatusOK, quote)
		s.putMachine(worker, cloudv1.MachineStatus{LastError: quote})
		servertest.Put(t, s.server, cloud.Machines, worker, func(m *cloud.Machine) {
			m.Status.Conditions = condition(meta.ConditionStalled, meta.ConditionTrue, quote)
		})
		s.stub("GET /api/v1/tenants/prod/machines/"+worker+"/logs", http.StatusOK, quote)
		failure := &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "exit_status", Message: "it went wrong: planted-in-stream-env"}
		agent.report(hubv1.AttemptFailed, agentv1.StreamReport{StreamID: "leaky", State: hubv1.StateFailed, Error: failure})
		s.stub("GET /api/v1/nodes/edge/streams/leaky/logs", http.StatusOK, hubv1.StreamLogs{Items: []hubv1.LogLine{
			{Source: "agent", Text: quote}, {Source: "stdout", Text: "customer data " + quote},
		}})

		<-time.After(10 * time.Minute) // until a notification has failed

		var received testkit.Buffer
		s.server.Intercept(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			if stub := s.stubs[r.Method+" "+r.URL.Path]; stub != nil {
				stub(recorder{w, &received}, r, next)
				return
			}
			next.ServeHTTP(recorder{w, &received}, r)
		})
		s.okLine("support-bundle default.tar.gz --log-file old.log")
		s.okLine("support-bundle workloads.tar.gz --workload-logs")

		// The same search finds the secrets before they are filtered.
		for _, secret := range slices.Concat(readable, keys, labeled) {
			if !reveals(received.String(), secret) || !reveals(base64.StdEncoding.EncodeToString([]byte("ab"+secret+"c")), secret) {
				t.Errorf("the command did not receive %q, so its absence proves nothing", secret)
			}
		}
		files, withWorkloads := readBundle(t, "default.tar.gz"), readBundle(t, "workloads.tar.gz")
		for _, bundle := range []map[string]string{files, withWorkloads} {
			for name, content := range bundle {
				for _, secret := range slices.Concat(readable, keys, unquoted) {
					if reveals(name+content, secret) {
						t.Errorf("%s reveals %q", name, secret)
					}
				}
			}
		}

		for _, name := range []string{
			"attention.json", "events.json", "objects/tenants.json", "objects/applies.json", "objects/machines.json", "objects/streams.json",
			"logs/server.log", "logs/hosts/h1.log", "logs/applies/prod.log", "logs/machines/prod_" + worker + ".log",
			"logs/streams/edge_leaky.log", "logs/files/1_old.log", "objects/notification-channels.json",
		} {
			if !strings.Contains(files[name], "it went wrong") {
				t.Errorf("%s lacks the error; the files are %v\n%s", name, slices.Sorted(maps.Keys(files)), files[name])
			}
		}
		want(t, files["missing.txt"])
		has(t, files["versions.json"], `"name": "h2"`, `"name": "edge"`, `"version": "1.0.0"`, `"version": "v1"`)
		has(t, files["region-ca.json"], `"expiresAt"`)
		has(t, files["status.json"], `"name": "store"`)
		has(t, files["objects/gadgets.json"], `"type": "Ready"`)
		has(t, files["objects/virtual-machines.json"], `"image": "debian"`, `"memoryMiB"`, `"userData": "[omitted]"`)
		has(t, files["events.json"], "spec.metadata changed")
		has(t, withWorkloads["logs/streams/edge_leaky.log"], "customer data")
		if strings.Contains(files["logs/streams/edge_leaky.log"], "customer data") {
			t.Error("the bundle has a stream's output without --workload-logs")
		}
	})
}

var plantedPattern = regexp.MustCompile(`planted-[a-z-]+`)

func TestSupportBundleOfBrokenRegion(t *testing.T) {
	withEverything(t, func(*server.Config) {}, func(t *testing.T, s *shell, hosts map[string]*atlastest.Host) {
		serveHostLog(hosts["h2"], `{"level":"INFO","msg":"serving"}`)
		hosts["h1"].Intercept(func(*http.Request) atlastest.Fault { return atlastest.Hang })
		hang := func(_ http.ResponseWriter, r *http.Request, _ http.Handler) { <-r.Context().Done() }
		s.intercept("GET /api/v1/images", hang)
		has(t, s.okLine("support-bundle partial.tar.gz"), "incomplete")
		files := readBundle(t, "partial.tar.gz")
		has(t, files["missing.txt"], "the log of host h1", "images: timed out after 15s")
		has(t, files["logs/hosts/h2.log"], "serving")
		has(t, files["objects/storage-pools.json"], "ceph")
		has(t, s.fails("support-bundle", "partial.tar.gz"), "exists")
		readBundle(t, "partial.tar.gz")

		start := time.Now()
		s.okLine("support-bundle hurried.tar.gz --timeout 4s")
		if elapsed := time.Since(start); elapsed != 4*time.Second {
			t.Errorf("took %s of virtual time, want the timeout", elapsed)
		}
		has(t, readBundle(t, "hurried.tar.gz")["logs/hosts/h2.log"], "serving")

		interrupted := s.background("support-bundle", "interrupted.tar.gz")
		interrupted.interrupt()
		interrupted.exits(t, 130)
		if _, err := os.Stat("interrupted.tar.gz"); err == nil {
			t.Error("an interrupted command left a file")
		}

		s.stdin = servertest.Password
		s.okLine("create user ada --role view --password-stdin")
		s.env["FREEHOLD_TOKEN"] = strings.TrimSpace(s.okLine("create token ci --user ada"))
		s.okLine("support-bundle view.tar.gz")
		files = readBundle(t, "view.tar.gz")
		has(t, files["missing.txt"], "the log of the server", "the log of host h2", "users")
		has(t, files["objects/hosts.json"], "h2")

		s.env["FREEHOLD_TOKEN"] = "expired"
		s.okLine("support-bundle anonymous.tar.gz")
		has(t, readBundle(t, "anonymous.tar.gz")["missing.txt"], "log in")
	})
}

func TestSupportBundleWithoutServer(t *testing.T) {
	s := newShell(t)
	s.server.Stop()
	s.okLine("support-bundle remote.tar.gz")
	has(t, readBundle(t, "remote.tar.gz")["missing.txt"], "everything from the server", "--log-file")

	journal := s.file("bin/journalctl", `#!/bin/sh
[ "$2" = freehold ] || exit 0
echo 'freehold ready  user=admin  password=printed-password (not shown again)'
printf 'panic: index out of range\n\tfreehold.dev/freehold/internal/server/server.go:12 +0x1d\n'
`)
	must(t, os.Chmod(journal, 0o755))
	s.env["PATH"] = filepath.Dir(journal)
	s.okLine("support-bundle local.tar.gz")
	files := readBundle(t, "local.tar.gz")
	has(t, files["versions.json"], `"version": "test"`)
	has(t, files["logs/journal/freehold.log"], "password=[omitted]", "panic: index out of range", "server/server.go:12")
}

func TestVersionSkewNeedsAttention(t *testing.T) {
	withEverything(t, func(c *server.Config) { c.Version = "v1.2.0" }, func(t *testing.T, s *shell, hosts map[string]*atlastest.Host) {
		hosts["h1"].SetVersion("v1.4.1")
		hosts["h2"].SetVersion("v1.3.0")
		<-time.After(10 * time.Second)
		s.enroll("edge") // runs 1.0.0
		status := s.run("status").out
		has(t, status, "host/h1: warning", "node/edge: warning", "metald v1.4.1 is too new", "upgrade the server to v1.4", "freehold-agent 1.0.0 is too old", "upgrade it to v1.2")
		if strings.Contains(status, "v1.3.0") {
			t.Errorf("a supported version needs attention:\n%s", status)
		}
		has(t, s.okLine("get nodes"), "online (version skew)")
		has(t, s.okLine("wait host/h1 --for condition=Ready"), "h1")

		hosts["h1"].SetVersion("v1.2.7")
		<-time.After(10 * time.Second)
		if host := s.okLine("get host h1 -o json"); strings.Contains(host, meta.ConditionVersionSkew) {
			t.Errorf("the condition remains:\n%s", host)
		}
	})
}
