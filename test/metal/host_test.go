//go:build integration

package metal

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// host is a network namespace that runs metald.
type host struct {
	*namespace
	t       testing.TB
	region  *region
	address netip.Addr
	base    string
	prefix  string
	flags   []string
	// env is added to metald's environment. temp is its TMPDIR.
	env  []string
	temp string
	// command, if set, returns the metald command and adds --data.
	command func(args ...string) *exec.Cmd
	owner   *proctest.Owner

	mu      sync.Mutex
	process *proctest.Process
	api     string // https://127.0.0.1:port
	// coordination is the API for other hosts.
	coordination string
	logs         *hostLog
	clients      map[string]*http.Client
}

// hostLog is the log of all of a host's metald processes.
type hostLog struct {
	mu  sync.Mutex
	buf bytes.Buffer // Not embedded: io.Copy would bypass the lock through ReadFrom.
	// observe, if set, is called after each write with everything that has been written.
	observe func(all []byte)
}

func (b *hostLog) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

func (b *hostLog) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	n, err := b.buf.Write(p)
	if b.observe != nil {
		b.observe(b.buf.Bytes())
	}
	return n, err
}

// newHost starts a host. When the test ends, it deletes the host's VMs and checks for leaks.
func (r *region) newHost(flags ...string) *host { r.t.Helper(); return r.newHostWith("", flags...) }

// newHostWith is like newHost, but sets an environment variable for metald.
func (r *region) newHostWith(variable string, flags ...string) *host {
	r.t.Helper()
	base, err := os.MkdirTemp("", "metal")
	if err != nil {
		r.t.Fatal(err)
	}
	// Unprivileged QEMU processes must be able to traverse it.
	if err := os.Chmod(base, 0o711); err != nil {
		r.t.Fatal(err)
	}
	h := &host{t: r.t, region: r, base: base, temp: base + "-tmp", prefix: letters(6), flags: flags, logs: &hostLog{}}
	if err := os.Mkdir(h.temp, 0o711); err != nil {
		r.t.Fatal(err)
	}
	h.env = []string{"TMPDIR=" + h.temp}
	if variable != "" {
		h.env = append(h.env, variable)
	}
	h.namespace, h.address = r.newHostNamespace()
	h.startWithCleanup()
	return h
}

func (h *host) startWithCleanup() {
	h.t.Helper()
	h.owner = h.namespace.newOwner(h.t)
	h.t.Cleanup(func() {
		defer func() { // runs even if cleanup calls Fatal
			h.stop()
			if h.t.Failed() {
				h.t.Logf("logs of %s:\n%s", h.base, proctest.Tail(h.logs.String(), 20000))
			}
			_ = os.RemoveAll(h.base)
			_ = os.RemoveAll(h.temp)
		}()
		h.cleanup()
	})
	h.start()
}

var readyLine = regexp.MustCompile(`^metald ready  api=(\S+)  coordination=(\S+)`)

// start starts metald and waits until it is ready.
func (h *host) start() {
	h.t.Helper()
	p := h.launch()
	match := readyLine.FindStringSubmatch(p.ReadyLine())
	if match == nil {
		p.Kill()
		h.t.Fatalf("metald printed %q, want its ready line", p.ReadyLine())
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.process = p
	h.api, h.coordination = match[1], match[2]
	h.clients = nil
}

// startAndKill starts metald and kills it after delay, whether or not it is ready.
func (h *host) startAndKill(delay time.Duration) {
	h.t.Helper()
	p := h.launch()
	<-time.After(delay)
	p.Kill()
}

func (h *host) launch() *proctest.Process {
	h.t.Helper()
	args := append([]string{
		"dev", "--listen", "127.0.0.1:0", "--coordination-listen", "127.0.0.1:0", "--stream-listen", "127.0.0.1:0",
		"--name-prefix", h.prefix, "--log-level", "debug",
	}, h.flags...)
	var cmd *exec.Cmd
	if h.command != nil {
		cmd = h.command(args...)
	} else { // metald must work under any umask.
		cmd = exec.Command("sh", slices.Concat([]string{"-c", `umask 077; exec "$0" "$@"`, proctest.Binary(h.t, "metald")}, args, []string{"--data", h.base})...)
	}
	cmd.Stderr = h.logs
	cmd.Env = append(cmd.Environ(), h.env...)
	return h.owner.Start(h.t, cmd)
}

// current returns the last metald that became ready, or nil.
func (h *host) current() *proctest.Process {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.process
}

func (h *host) kill() { h.signal(syscall.SIGKILL) }

func (h *host) stop() { h.signal(syscall.SIGTERM) }

func (h *host) signal(s syscall.Signal) {
	if p := h.current(); p != nil {
		_ = p.Stop(s)
	}
}

// send signals metald without waiting for it to exit.
func (h *host) send(s syscall.Signal) {
	if p := h.current(); p != nil {
		_ = p.Signal(s)
	}
}

func (h *host) running() bool {
	p := h.current()
	return p != nil && p.Running()
}

// client returns an HTTP client with the named certificate, "atlas" or "node".
func (h *host) client(name string) *http.Client {
	h.t.Helper()
	h.mu.Lock()
	defer h.mu.Unlock()
	if c, ok := h.clients[name]; ok {
		return c
	}
	pki := cmp.Or(h.region.pki, filepath.Join(h.base, "pki"))
	pair, err := tls.LoadX509KeyPair(filepath.Join(pki, name+".crt"), filepath.Join(pki, name+".key"))
	if err != nil {
		h.t.Fatal(err)
	}
	ca, err := os.ReadFile(filepath.Join(pki, "ca.crt"))
	if err != nil {
		h.t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	c := &http.Client{Timeout: wait.Timeout, Transport: &http.Transport{
		DialContext: h.dial, TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, RootCAs: pool},
	}}
	if h.clients == nil {
		h.clients = map[string]*http.Client{}
	}
	h.clients[name] = c
	return c
}

// try sends a raw request as Atlas. It returns an error while metald is down.
func (h *host) try(method, path string, body any) (*apitest.Response, error) {
	h.mu.Lock()
	url := h.api
	h.mu.Unlock()
	return apitest.Client{T: h.t, URL: url, HTTP: h.client("atlas")}.Try(method, path, body)
}

// call sends a raw request and checks its status.
func (h *host) call(status int, method, path string, body any) *apitest.Response {
	h.t.Helper()
	a, err := h.try(method, path, body)
	if err != nil {
		h.t.Fatalf("%s %s: %v", method, path, err)
	}
	return a.Want(status)
}

func vmPath(id string) string { return "/v1/vms/" + id }

// atlas returns a typed client for the current metald process.
func (h *host) atlas() *metalclient.Client { return metalclient.New(h.api, h.client("atlas")) }

func (h *host) must(v *metalv1.VM, err error) *metalv1.VM {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
	return v
}

func (h *host) create(id string, spec metalv1.VMSpec) *metalv1.VM {
	h.t.Helper()
	return h.must(h.atlas().CreateVM(h.t.Context(), id, spec))
}

func (h *host) setPower(id string, state metalv1.PowerState) *metalv1.VM {
	h.t.Helper()
	return h.must(h.atlas().SetPower(h.t.Context(), id, state))
}

// sync is also called during cleanup, when the test's context is already canceled.
func (h *host) sync(s metalv1.Sync) *metalv1.HostReport {
	h.t.Helper()
	report, err := h.atlas().Sync(context.Background(), s)
	if err != nil {
		h.t.Fatal(err)
	}
	return report
}

func toJSON(v any) string {
	data, _ := json.Marshal(v)
	return string(data)
}

// waitConverged waits until the VM has reached its desired state.
func (h *host) waitConverged(id string) *metalv1.VM {
	h.t.Helper()
	return h.until(id, "converged", func(v *metalv1.VM) bool {
		return v.Observed.Generation == v.Desired.Generation && v.Observed.RestartGeneration == v.Desired.RestartGeneration &&
			string(v.Observed.State) == string(v.Desired.Power) && v.Observed.Error == nil
	})
}

// until waits until the VM satisfies cond.
func (h *host) until(id, what string, cond func(*metalv1.VM) bool) (last *metalv1.VM) {
	h.t.Helper()
	wait.NoError(h.t, id+": "+what, func() (err error) {
		if last, err = h.atlas().GetVM(h.t.Context(), id); err == nil && !cond(last) {
			return errors.New(toJSON(last))
		}
		return err
	})
	return last
}

func (h *host) waitDeleted(id string) {
	h.t.Helper()
	wait.Until(h.t, id+": deleted", func() (string, bool) {
		v, err := h.atlas().GetVM(h.t.Context(), id)
		return fmt.Sprint(toJSON(v), err), metalclient.ErrorCode(err) == metalv1.CodeNotFound
	})
}

// spec returns a small VM that boots the test guest. public may be empty.
func (h *host) spec(public string) metalv1.VMSpec {
	images := h.region.images
	return metalv1.VMSpec{
		CPUMillicores: 1000, MemoryMiB: 128, DiskMiB: 256,
		Image: metalv1.ImageSpec{
			Ref: "guest@1", Architecture: "amd64", Boot: metalv1.BootKernel,
			RootFS: images.source("rootfs.qcow2"), Kernel: images.source("vmlinuz"), Initrd: images.source("initrd"),
		},
		Network: metalv1.NetworkSpec{PublicIPv4: optionalAddr(public), Firewall: metalv1.Firewall{Ingress: rules{}, Egress: rules{}}},
	}
}

func optionalAddr(s string) netip.Addr {
	if s == "" {
		return netip.Addr{}
	}
	return netip.MustParseAddr(s)
}

// guestAPI returns a client that reaches the guest's HTTP server over the external network.
func (r *region) guestAPI(address string) apitest.Client {
	return apitest.Client{T: r.t, URL: "http://" + address, HTTP: r.outside.client()}
}

// guestPage fetches a page from the guest's HTTP server.
func (r *region) guestPage(address, path string) (string, error) {
	response, err := r.guestAPI(address).Try(http.MethodGet, path, nil)
	if err != nil {
		return "", err
	}
	if response.Status != http.StatusOK {
		err = fmt.Errorf("%s%s: status %d: %s", address, path, response.Status, response.Body)
	}
	return strings.TrimSpace(string(response.Body)), err
}

// page is like guestPage, but retries until it succeeds.
func (r *region) page(address, path string) (text string) {
	r.t.Helper()
	wait.NoError(r.t, "the guest at "+address+" serves "+path, func() (err error) {
		text, err = r.guestPage(address, path)
		return err
	})
	return text
}

// cleanup deletes all VMs and volumes, stops metald and checks for leaks.
func (h *host) cleanup() {
	if !h.running() {
		h.start()
	}
	for _, id := range h.ids() {
		h.endMigration(id)
		if _, err := h.atlas().DeleteVM(context.Background(), id); err != nil && metalclient.ErrorCode(err) != metalv1.CodeNotFound {
			h.t.Errorf("delete %s: %v", id, err)
		}
	}
	wait.NoError(h.t, "all VMs are gone", func() error {
		if ids := h.ids(); len(ids) > 0 {
			return fmt.Errorf("left: %v", ids)
		}
		return nil
	})
	h.deleteVolumes()
	h.noLeaks()
	h.stopMesh()
	h.stop()
	if left := findCgroups(func(path string) bool { return filepath.Base(path) == "freehold-"+h.prefix }); len(left) > 0 {
		h.t.Errorf("leaked cgroups: %v", left)
	}
}

func (h *host) deleteVolumes() {
	h.t.Helper()
	wait.NoError(h.t, "all volumes are gone", func() error {
		volumes, err := h.atlas().ListVolumes(context.Background())
		for _, v := range volumes {
			err = errors.Join(err, fmt.Errorf("left: %s", toJSON(v)), h.atlas().DeleteVolume(context.Background(), v.ID, v.Move))
		}
		return err
	})
}

// stopMesh removes all peers, which stops the WireGuard process that would outlive metald.
func (h *host) stopMesh() {
	h.t.Helper()
	h.meshKey()
	wait.NoError(h.t, "the mesh process exits", func() error {
		if _, err := os.Stat("/var/run/wireguard/fhm" + h.prefix + ".sock"); !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("socket still exists: %w", err)
		}
		return nil
	})
}

func (h *host) ids() (ids []string) {
	list, err := h.atlas().ListVMs(context.Background())
	if err != nil {
		return []string{fmt.Sprint("unknown: ", err)}
	}
	for _, v := range list {
		ids = append(ids, v.ID)
	}
	return ids
}
