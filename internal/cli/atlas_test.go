package cli

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/memnet"
)

const publicKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"

// disk is the smallest raw disk: a boot sector.
var disk = strings.Repeat("\x90", 510) + "\x55\xaa"

// withHosts runs test in virtual time, with the hosts h1 and h2, the pool lan and the image debian.
// If h1 has the label "sockets", the server reaches it through an in-memory network.
func withHosts(t *testing.T, test func(*testing.T, *shell, *atlastest.Region), edits ...func(*server.Config)) {
	bubble.Test(t, func(t *testing.T) {
		var region *atlastest.Region
		var network memnet.Network // carries WebSockets, unlike the region's own connections
		transport := &http.Transport{DialContext: network.Dial, DisableKeepAlives: true}
		s := newShellOn(t, servertest.NewInMemory(t, func(c *server.Config) {
			offline(c)
			c.AgentBinary = "/proc/self/exe" // only its architecture matters
			c.Hooks.OpenCeph = func(client ceph.Client) pools.Cluster { return region.OpenCeph(client) }
			c.Hooks.Connect = func(h *atlas.Host) *metal.Client {
				if h.Labels["sockets"] == "" {
					return region.Connect(h)
				}
				return metal.New("http://192.0.2.1:9000", &http.Client{Transport: transport})
			}
			for _, edit := range edits {
				edit(c)
			}
		}))
		s.httpClient, region = s.server.HTTPClient, atlastest.NewRegionIn(t, s.server.Store)
		region.Delay = time.Second
		l, err := network.Listen("tcp", "192.0.2.1:9000")
		must(t, err)
		h1 := &http.Server{Handler: region.AddHost("h1", atlastest.Capacity(8192))}
		go h1.Serve(l)
		defer h1.Close()
		region.AddHost("h2", atlastest.Capacity(4096))
		s.file("disk.raw", disk)
		s.ok("create", "image", "debian", "--file", "disk.raw")
		s.ok("create", "address-pool", "lan", "--range", "192.0.2.100-192.0.2.103")
		test(t, s, region)
	})
}

// transient matches ages, and progress messages, which a wait may start too late to see.
var transient = regexp.MustCompile(`(?m)^(waiting for host|image "\w+" is not ready).*\n| +\d+s$`)

func (s *shell) steadyTranscript(commands ...string) string {
	return transient.ReplaceAllString(s.transcript(commands...), "")
}

// onHost returns the host of a VM and its ID there.
func onHost(r *atlastest.Region, name string) (*atlastest.Host, string) {
	s := atlastest.Get(r, atlas.VMs, name).Status
	return r.Host(s.Host), s.ID
}

func TestCreateHostToken(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		r := s.run("create", "host-token", "rack-b", "--ttl", "1h", "--labels", "rack=b", "--fingerprint", "sha256:"+strings.Repeat("ab", 32))
		if !regexp.MustCompile(`^metald join --server http://127.0.0.1:8080 --token \w{20,} --fingerprint sha256:(ab)+\n$`).MatchString(r.out) {
			t.Errorf("%+v", r)
		}
		has(t, r.err, "host-token/rack-b created", "within 60m", "loopback")
		want(t, s.ok("get", "host-tokens", "-l", "rack=b", "-o", "name"), "host-token/rack-b")
		has(t, s.ok("create", "host-token", "-o", "json"), `"token": "`)
		has(t, s.fails("create", "host-token", "--ttl", "0s"), "--ttl must be positive")
	})
}

func TestCreateVM(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.file("id.pub", "# a comment\n"+publicKey+"\n")
		s.file("id", "-----BEGIN OPENSSH PRIVATE KEY-----\nsecret\n")
		s.file("data.gz", "\x1f\x8b\x08\x00")
		s.takeRequests()
		for flags, message := range map[string]string{
			"--image debian --ssh-key id":  "id is a private key",
			"--image debian --memory 2048": "with a unit",
			"--image debian --snapshot s":  "[image snapshot]",
		} {
			has(t, s.fails(strings.Fields("create vm web "+flags)...), message)
		}
		s.assertNoWrites()

		golden(t, "create-vm", s.steadyTranscript(
			"create reserved-address www", "create reserved-address db --address 192.0.2.103",
			"create vm web --image debian --cpus 1.5 --memory 2Gi --disk 20Gi --ssh-key id.pub --user-data data.gz --reserved-address www --wait",
			"create vm db --image debian --address-pool none --network back --host-selector freehold.dev/host=h2 --wait",
			"create vm huge --image debian --memory 1Ti --wait", "create vm typo --image debain",
			"get vms", "get images,address-pools,reserved-addresses",
			"delete image debian", "delete vm web huge",
		))
		s.ok("create", "vm", "web", "--image", "debian", "--ssh-key", "id.pub", "--user-data", "data.gz", "--cpus", "1.5", "--wait")
		host, id := onHost(r, "web")
		if spec := host.Spec(id); fmt.Sprint(spec.SSHKeys) != "["+publicKey+"]" || spec.UserDataBase64 != "H4sIAA==" || spec.CPUMillicores != 1500 {
			t.Errorf("spec on the host: %+v", spec)
		}
		has(t, s.ok("describe", "vm", "web"), "userDataBase64: <8 bytes>")
		has(t, s.ok("describe", "host", host.Name), "Virtual machines:", "web")
		has(t, s.ok("__complete", "migrate", "vm", "web", "--to", ""), "h1\nh2\n")
		has(t, s.ok("__complete", "console", ""), "db\nweb\n")
	})
}

func TestVMPowerAndSize(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		has(t, s.run("create", "vm", "web", "--image", "debian", "--wait").err, "waiting for host h1")
		host, id := onHost(r, "web")
		restarts := func(n string) {
			t.Helper()
			want(t, s.ok("get", "vm/web", "-o", "jsonpath={.spec.restarts}"), n)
		}
		has(t, s.ok("stop", "vm/web", "--wait"), "is stopped on host h1")
		has(t, s.fails("restart", "vm", "web"), "use 'freehold start vm web'")
		s.ok("start", "vm", "web")
		has(t, s.ok("start", "vm", "web", "--wait"), "is running on host h1 at 192.0.2.100")
		has(t, s.ok("pause", "virtual-machine/web", "--wait"), "is paused")
		has(t, s.ok("start", "vm", "web", "--wait"), "is running")
		restarts("")

		host.PowerOff(id)
		has(t, s.fails("wait", "vm/web", "--for=paused", "--timeout=1m"), "timed out", "state is Stopped")
		has(t, s.fails("wait", "vm/web"), "powered itself off")
		s.ok("start", "vm", "web")
		has(t, s.ok("start", "vm", "web", "--wait"), "is running")
		restarts("1")

		if got := s.run("resize", "vm", "web", "--disk", "20Gi", "--wait"); got.code != 0 || strings.Contains(got.err, "restart") {
			t.Errorf("growing the disk: %+v", got)
		}
		has(t, s.run("resize", "vm", "web", "--cpus", "2").err, "freehold restart vm web")
		has(t, s.run("resize", "vm", "web", "--memory", "2Gi", "--wait").err, "freehold restart vm web")
		has(t, s.run("get", "vms").err, "freehold restart vm web")
		s.stdin = "{kind: VirtualMachine, metadata: {name: web}, spec: {image: debian, memoryMiB: 1536}}"
		for _, line := range []string{"diff -f -", "apply -f -", `patch vm web -p {"spec":{"memoryMiB":2048}}`} {
			if got := s.run(strings.Fields(line)...); strings.Count(got.err, "freehold restart vm web") != 1 {
				t.Errorf("%s = %+v, want one warning", line, got)
			}
		}
		s.ok("restart", "vm", "web", "--wait")
		want(t, s.run("get", "vms").err)
		restarts("2")
		if o := host.VM(id).Observed; o.RestartRequired || o.State != metalv1.StateRunning {
			t.Errorf("after the restart: %+v", o)
		}
		has(t, s.fails("resize", "vm", "web", "--disk", "1Gi"), "cannot shrink")
		has(t, s.fails("resize", "vm", "web"), "is required")
		has(t, s.fails("resize", "vm", "web", "--memory", "1Ti", "--wait"), "does not fit")
	})
}

func TestGuestThatFailedToBootCanBeRepaired(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		id := strings.TrimSpace(s.ok("get", "vm/web", "-o", "jsonpath={.status.id}"))
		r.Host("h1").SetBootFailure(id, "stuck in GRUB")
		s.ok("wait", "vm/web", "--for=condition=Stalled")
		has(t, s.fails("wait", "vm/web"), "stuck in GRUB")
		if got := s.run("resize", "vm", "web", "--memory", "2Gi", "--wait"); got.code != 0 || !strings.Contains(got.err, "stuck in GRUB") {
			t.Errorf("resize = %+v, want success with a warning", got)
		}
		has(t, s.ok("restart", "vm", "web", "--wait"), "is running")
	})
}

func TestMigrateAndDrain(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		has(t, s.ok("migrate", "vm", "web", "--wait"), "migration/web-", "moved from h1 to h2 (live, downtime ")
		has(t, s.fails("migrate", "vm", "web", "--to", "h2"), "already on this host")
		r.Host("h1").FailMigrations(&metalv1.Fault{Code: metalv1.CodeInternal, Message: "the disk is on fire"})
		has(t, s.fails("migrate", "vm", "web", "--mode", "cold", "--wait"), "the disk is on fire")
		r.Host("h1").FailMigrations(nil)
		s.ok("delete", "migrations", "--all")

		want(t, s.ok("cordon", "host", "h1"), "host/h1 cordoned")
		has(t, s.fails("drain", "host", "h2", "--wait", "--timeout", "10s"), "timed out after 10s", "VMs remaining: 1", "web: ")
		drain := s.background("drain", "host/h2", "--wait")
		s.ok("uncordon", "host", "h2")
		drain.exits(t, 1, "the drain was canceled")
		s.ok("uncordon", "host", "h1")
		want(t, s.ok("drain", "host", "h2", "--wait"), "host/h2 is draining", "host/h2 drained")
		want(t, s.ok("get", "vm/web", "-o", "jsonpath={.status.host}"), "h1")
	})
}

func TestAllowRebootEndsWithTheDrain(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		r.Host("h2").FailMigrations(&metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonUnsupportedHardware, Message: "no avx2"})
		has(t, s.fails("drain", "host", "h1", "--wait", "--timeout", "30s"), "no avx2", "--allow-reboot")
		r.Host("h2").FailMigrations(nil)
		s.ok("drain", "host", "h1", "--allow-reboot", "--wait")
		want(t, s.ok("get", "migrations", "-o", "jsonpath={.items[*].status.mode}"), "cold")
		s.ok("uncordon", "host", "h1")
		want(t, s.ok("get", "host/h1", "-o", "jsonpath={.spec}"), "{}")
	})
}

func TestDeleteDeadHost(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		s.ok("create", "vm", "db", "--image", "debian", "--host-selector", "freehold.dev/host=h1", "--wait")
		r.Host("h1").SetDown(true)
		s.ok("wait", "vm/web", "--for=unknown")
		has(t, s.fails("delete", "vm", "web", "--timeout", "10s"), "timed out", "freehold delete host h1 --force")
		has(t, s.fails("delete", "host", "h1"), "has virtual machines: db, web")
		want(t, s.ok("delete", "host", "h1", "--force"), "host/h1 deleted")
		s.ok("wait", "vm/web", "--for=delete")
		s.ok("wait", "vm/db", "--for=lost")
		has(t, s.ok("delete", "vm", "db"), "virtual-machine/db deleted")
	})
}

func TestCreateImageResumesUpload(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.file("disk.raw", disk)
		s.file("vmlinuz", "kernel")
		has(t, s.fails("create", "image", "tiny", "--file", "disk.raw", "--sha256", strings.Repeat("0", 64)), "the SHA-256 digest of disk.raw is")
		has(t, s.fails("create", "image", "tiny", "--file", "."), "not a regular file")
		s.assertNoWrites()

		create := strings.Fields(fmt.Sprintf("create image tiny --file disk.raw --sha256 %X --kernel vmlinuz --cmdline quiet --wait", sha256.Sum256([]byte(disk))))
		const route = "PUT /api/v1/images/tiny/files/kernel"
		s.intercept(route, func(_ http.ResponseWriter, r *http.Request, _ http.Handler) {
			_, _ = io.Copy(io.Discard, r.Body)
			panic(http.ErrAbortHandler)
		})
		has(t, s.fails(create...), "repeat the command")
		s.intercept(route, nil)
		want(t, s.ok(create...), "image/tiny already exists with the same content", "image/tiny kernel uploaded", "image/tiny is ready")
		s.file("vmlinuz", "another kernel")
		has(t, s.fails(create...), "already exists with other content")
	})
}

func TestCreateVMSnapshotFailsAtOnce(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		has(t, s.fails("create", "vm-snapshot", "--vm", "web"), "spec.virtualMachine")
		s.ok("create", "vm", "web", "--image", "debian", "--memory", "1Ti")
		snapshot := s.background("create", "vm-snapshot", "--vm", "web", "--wait")
		has(t, snapshot.out.String(), "vm-snapshot/web-")
		s.ok("delete", "vm", "web")
		snapshot.exits(t, 1, "not found")
	})
}

func TestApplyAndDeleteVMManifests(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.file("site.yaml", `
kind: VirtualMachine
metadata: {name: web}
spec: {image: other, network: {reservedAddress: www}}
---
kind: ReservedAddress
metadata: {name: www}
spec: {addressPool: dmz}
---
kind: Image
metadata: {name: other}
spec: {rootfs: {sha256: "`+fmt.Sprintf("%x", sha256.Sum256([]byte(disk)))+`"}}
---
kind: AddressPool
metadata: {name: dmz}
spec: {ranges: [198.51.100.7]}
`)
		golden(t, "apply-vm", s.steadyTranscript(
			"apply -f site.yaml --dry-run", "apply -f site.yaml", "wait vm/web --timeout 5s", "create image other --file disk.raw",
			"wait -f site.yaml", "restart vm web --wait", "apply -f site.yaml",
			"delete vm/web address-pool/dmz --dry-run", "delete -f site.yaml --dry-run", "delete -f site.yaml",
		))
	})
}

func TestConsoleWithPipedInput(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		r.Host("h1").Handle("GET /v1/vms/{id}/console", func(w http.ResponseWriter, req *http.Request) {
			conn, err := websocket.Accept(w, req, nil)
			if err != nil {
				return
			}
			defer conn.Close(websocket.StatusNormalClosure, "")
			if _, input, err := conn.Read(t.Context()); err == nil {
				conn.Write(t.Context(), websocket.MessageBinary, fmt.Appendf(nil, "%s got %s", req.URL.Query().Get("mode"), input))
			}
		})
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		s.ok("label", "host", "h1", "sockets=yes")
		s.stdin = "uptime\n"
		want(t, s.ok("console", "web"), "tty got uptime")
		want(t, s.ok("console", "vm/web"), "tty got uptime")
		s.stdin = "\x1d"
		want(t, s.ok("console", "vm", "web"))
		has(t, s.ok("console", "web", "--graphical"), "/ui/virtual-machines/web?tab=screen")
		has(t, s.fails("console", "missing"), "not found")
	})
}

func TestCreateTenantOnVMs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		defaults := filepath.Join(t.TempDir(), "defaults.yaml")
		must(t, os.WriteFile(defaults, []byte("atlas: {image: talos}"), 0o600))
		s := newShellOn(t, servertest.NewInMemory(t, func(c *server.Config) { c.ProviderDefaults = defaults }))
		s.httpClient = s.server.HTTPClient
		s.ok("create", "tenant", "prod", "--provider", "atlas", "--control-planes", "3", "--workers", "5")
		s.ok("create", "node-group", "edge", "-t", "prod", "--provider", "atlas", "--image", "other")
		want(t, s.ok("get", "ng/prod/edge", "-o", "jsonpath={.spec.providerConfig.image}"), "other")
	})
}

func TestWaitOutlastsARequestedRestart(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		s.ok("resize", "vm", "web", "--memory", "2Gi", "--wait")
		const reason = `jsonpath={.status.conditions[?(@.type=="Ready")].reason}`
		want(t, s.ok("get", "vm/web", "-o", reason), "RestartRequired")
		s.ok("restart", "vm", "web")
		s.fails("wait", "vm/web", "--timeout", "0")
		s.ok("wait", "vm/web")
		if strings.Contains(s.ok("get", "vm/web", "-o", reason), "RestartRequired") {
			t.Error("the wait ended before the restart")
		}
	})
}
