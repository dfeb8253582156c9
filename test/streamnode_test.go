//go:build integration

package test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/metal/membership"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// joinSimulatedHost adds a host whose VMs know the server as freehold.test, which is not in the
// server's certificate.
func joinSimulatedHost(t *testing.T, p *server) *atlastest.Host {
	host := atlastest.NewRegion(t).NewHost("h1", atlastest.Capacity(8192))
	api := httptest.NewUnstartedServer(host)
	t.Cleanup(api.Close)
	address := netip.MustParseAddrPort(api.Listener.Addr().String())
	registration := host.Registration
	registration.Address, registration.APIPort, registration.ServerURL = address.Addr(), int(address.Port()), p.url
	newToken := func(name string) string {
		return p.want(http.StatusCreated, "POST", "/api/v1/host-tokens", `{"metadata":{"name":"`+name+`"},"spec":{}}`).str("status.token")
	}
	dir := membership.In(t.TempDir())
	m, err := dir.Join(t.Context(), membership.Request{Name: "h1", Token: newToken("first"), Registration: registration, Fingerprint: p.fingerprint})
	if err != nil {
		t.Fatal(err)
	}
	region, connectErr := dir.Connect(m)
	key, keyErr := os.ReadFile(dir.Files().Key)
	csr, csrErr := pki.NewCSR("h1", key)
	credentials, loadErr := pki.Load(dir.Files())
	if err := errors.Join(connectErr, keyErr, csrErr, loadErr); err != nil {
		t.Fatal(err)
	}
	api.TLS = credentials.Server(pki.NamedAtlas("atlas"))
	api.EnableHTTP2 = true
	api.StartTLS()
	registration.ServerURL = strings.Replace(p.url, "127.0.0.1", "freehold.test", 1)
	if _, err := region.Join(t.Context(), atlasv1.JoinRequest{Token: newToken("second"), CSR: string(csr), Registration: registration}); err != nil {
		t.Fatal(err)
	}
	return host
}

// guestDisk is a directory that stands in for the parts of a guest's disk that the installer uses.
type guestDisk string

// command returns a command that runs script on the disk, as the VM with the given ID. systemctl
// and systemd-sysusers do nothing, and the agent's group is the only one that the namespace maps.
func (d guestDisk) command(id, script string) *exec.Cmd {
	const enter = `for dir in /etc /usr/local /var/lib; do mkdir -p "$0$dir"; mount --bind "$0$dir" $dir; done
echo 127.0.0.1 freehold.test >/etc/hosts
mkdir -p /usr/local/bin /var/lib/cloud/data
echo "$1" >/var/lib/cloud/data/instance-id
ln -sf /bin/true /usr/local/bin/systemctl
ln -sf /bin/true /usr/local/bin/systemd-sysusers
echo freehold-agent:x:0: >/etc/group
exec sh -c "$2"`
	cmd := exec.Command("unshare", "--map-root-user", "--mount", "sh", "-ec", enter, string(d), id, script)
	cmd.Env = []string{"PATH=/usr/local/bin:/usr/bin:/bin"}
	return cmd
}

// TestStreamNode runs the installer from a VM's user data against the server that generated it.
func TestStreamNode(t *testing.T) {
	t.Parallel()
	p := startServer(t, t.TempDir())
	host, cli, disk := joinSimulatedHost(t, p), edge{&node{t: t, data: t.TempDir()}, p}.cli, guestDisk(t.TempDir())
	image := filepath.Join(t.TempDir(), "disk.raw")
	if err := os.WriteFile(image, []byte{0: 0x90, 510: 0x55, 511: 0xaa}, 0o600); err != nil {
		t.Fatal(err)
	}
	cli("", "create", "image", "debian", "--file", image)
	const service = "/usr/local/sbin/freehold-agent-download && exec /usr/local/sbin/freehold-agent-start"
	boot := func(name string) (id string, agent *proctest.Process) {
		cli("", "create", "vm", name, "--image", "debian", "--stream-node", "--labels", "tier=edge", "--address-pool", "none")
		cli("", "wait", "vm", name)
		id = p.want(http.StatusOK, "GET", "/api/v1/virtual-machines/"+name, "").str("status.id")
		_, script, _ := strings.Cut(host.Spec(id).UserData, "filename=freehold-agent\n\n")
		script, _, _ = strings.Cut(script, "\n--freehold-")
		proctest.Run(t, disk.command(id, script))
		agent = proctest.Start(t, disk.command(id, service))
		wait.Until(t, name+" enrolled", func() (string, bool) {
			node, vm := p.want(http.StatusOK, "GET", "/api/v1/nodes/"+name, ""), p.want(http.StatusOK, "GET", "/api/v1/virtual-machines/"+name, "").json()
			return node.json() + vm, strings.Contains(node.json(), `"online"`) && node.str("labels.tier") == "edge" && strings.Contains(vm, `"reason":"Enrolled"`)
		})
		return id, agent
	}
	_, agent := boot("web")
	const undeliverable = `{input: {generate: {count: 3, interval: 1ms, mapping: 'root = 1'}}, buffer: {disk: {}},
  output: {reject: refused}, shutdown_timeout: 2s}`
	cli(undeliverable, "run", "stream", "web/orders", "-f", "-")
	wait.Until(t, "the backlog protects the VM", func() (string, bool) {
		status, body := p.call("DELETE", "/api/v1/virtual-machines/web?dryRun=true", "")
		return string(body), status == http.StatusConflict && strings.Contains(string(body), "web/orders has 3 buffered messages")
	})
	cli("", "stop", "stream", "web/orders", "--wait")
	agent.Terminate()

	// The same disk now belongs to a VM that was restored from a snapshot.
	if out, err := disk.command("copy", service).CombinedOutput(); err == nil || !strings.Contains(string(out), "copy of VM web") {
		t.Errorf("the agent of a copied disk: %v\n%s", err, out)
	}
	id, agent := boot("copy")
	agent.Terminate()

	const wrongKey = `rm /usr/local/bin/freehold-agent; sed 's|sha256//....|sha256//AAAA|' /usr/local/sbin/freehold-agent-download | sh`
	if out, err := disk.command(id, wrongKey).CombinedOutput(); err == nil || !strings.Contains(string(out), "pinned public key") {
		t.Errorf("download from a server with another key: %v\n%s", err, out)
	}

	p.want(http.StatusConflict, "DELETE", "/api/v1/virtual-machines/web", "")
	cli("", "delete", "vm", "web", "--force")
	wait.Until(t, "node deleted", func() (string, bool) {
		status, body := p.call("GET", "/api/v1/nodes/web", "")
		return string(body), status == http.StatusNotFound
	})

	cli("", "create", "node", "other")
	status, body := p.call("POST", "/api/v1/virtual-machines", `{"metadata":{"name":"other"},"spec":{"image":"debian","streamNode":true}}`)
	if status != http.StatusBadRequest || !strings.Contains(string(body), "freehold delete node other") {
		t.Errorf("a VM with the name of another node: %d %s", status, body)
	}
}
