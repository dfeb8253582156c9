//go:build integration

package metal

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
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

	"github.com/vishvananda/netlink"

	"freehold.dev/freehold/internal/testkit/wait"
)

// host is a machine with metald on it.
type host struct {
	*space
	t       testing.TB
	region  *region
	address netip.Addr
	base    string
	prefix  string
	flags   []string
	// env is metald's beside the test's own, temp its folder for temporary files.
	env  []string
	temp string

	mu     sync.Mutex
	cmd    *exec.Cmd
	exited chan struct{}
	api    string // https://127.0.0.1:port
	// coordination is the API for other hosts.
	coordination string
	logs         *lockedBuffer
	clients      map[string]*http.Client
}

type lockedBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer // Not embedded: io.Copy would bypass the lock through ReadFrom.
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

// newHost starts a host. At the end of the test its VMs are deleted through its API, and nothing of them may be left.
func (r *region) newHost(flags ...string) *host { r.t.Helper(); return r.newHostWith("", flags...) }

// newHostWith starts one with a variable in metald's environment.
func (r *region) newHostWith(variable string, flags ...string) *host {
	r.t.Helper()
	base, err := os.MkdirTemp("", "metal")
	if err != nil {
		r.t.Fatal(err)
	}
	// QEMU, which is not root, reaches its files through it.
	if err := os.Chmod(base, 0o711); err != nil {
		r.t.Fatal(err)
	}
	h := &host{t: r.t, region: r, base: base, temp: base + "-tmp", prefix: letters(6), flags: flags, logs: &lockedBuffer{}}
	if err := os.Mkdir(h.temp, 0o711); err != nil {
		r.t.Fatal(err)
	}
	h.env = []string{"TMPDIR=" + h.temp}
	if variable != "" {
		h.env = append(h.env, variable)
	}
	h.space, h.address = r.newHostSpace()
	r.t.Cleanup(func() {
		defer func() { // whatever ends the end
			h.stop()
			if r.t.Failed() {
				r.t.Logf("logs of %s:\n%s", h.base, tail(h.logs.String(), 20000))
			}
			_ = os.RemoveAll(base)
			_ = os.RemoveAll(h.temp)
		}()
		h.end()
	})
	h.start()
	return h
}

func tail(s string, n int) string { return s[max(0, len(s)-n):] }

var readyLine = regexp.MustCompile(`^metald ready  api=(\S+)  coordination=(\S+)`)

// start starts metald and waits until it is ready.
func (h *host) start() {
	h.t.Helper()
	if err := h.tryStart(); err != nil {
		h.t.Fatalf("%v\n%s", err, tail(h.logs.String(), 5000))
	}
}

func (h *host) tryStart() error {
	cmd, out, err := h.launch()
	if err != nil {
		return err
	}
	line, readErr := bufio.NewReader(out).ReadString('\n')
	match := readyLine.FindStringSubmatch(line)
	exited := make(chan struct{})
	go func() {
		_, _ = io.Copy(io.Discard, out)
		_ = cmd.Wait()
		close(exited)
	}()
	if match == nil {
		_ = cmd.Process.Kill()
		<-exited
		return fmt.Errorf("metald did not get ready: %q, %w", line, readErr)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.cmd, h.exited, h.api, h.coordination, h.clients = cmd, exited, match[1], match[2], nil
	return nil
}

// startAndKill starts metald and kills it after the delay, wherever its start has come to.
func (h *host) startAndKill(delay time.Duration) {
	h.t.Helper()
	cmd, out, err := h.launch()
	if err != nil {
		h.t.Fatal(err)
	}
	<-time.After(delay)
	_ = cmd.Process.Kill()
	_, _ = io.Copy(io.Discard, out)
	_ = cmd.Wait()
}

func (h *host) launch() (*exec.Cmd, io.Reader, error) {
	args := append([]string{
		"-c", `umask 077; exec "$0" "$@"`, binary(h.t, "metald"), // metald must work under any umask.
		"dev", "--data", h.base, "--listen", "127.0.0.1:0", "--coordination-listen", "127.0.0.1:0", "--stream-listen", "127.0.0.1:0",
		"--name-prefix", h.prefix, "--log-level", "debug",
	}, h.flags...)
	cmd := exec.Command("sh", args...)
	cmd.Stderr = h.logs
	cmd.Env = append(os.Environ(), h.env...)
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, nil, err
	}
	return cmd, out, h.space.start(cmd)
}

// kill ends metald at once, wherever it is.
func (h *host) kill() { h.signal(syscall.SIGKILL) }

// stop ends metald as an operator does.
func (h *host) stop() { h.signal(syscall.SIGTERM) }

func (h *host) signal(s syscall.Signal) {
	h.mu.Lock()
	exited := h.exited
	h.mu.Unlock()
	h.send(s)
	if exited != nil {
		<-exited
	}
}

// send does not wait for the end.
func (h *host) send(s syscall.Signal) {
	h.mu.Lock()
	cmd := h.cmd
	h.mu.Unlock()
	if cmd != nil {
		_ = cmd.Process.Signal(s)
	}
}

func (h *host) running() bool {
	if h.exited == nil {
		return false
	}
	select {
	case <-h.exited:
		return false
	default:
		return true
	}
}

// client holds the certificate of that name ("atlas", "node").
func (h *host) client(name string) *http.Client {
	h.t.Helper()
	h.mu.Lock()
	defer h.mu.Unlock()
	if c, ok := h.clients[name]; ok {
		return c
	}
	pki := filepath.Join(h.base, "pki")
	pair, err := tls.LoadX509KeyPair(filepath.Join(pki, name+".crt"), filepath.Join(pki, name+".key"))
	if err != nil {
		h.t.Fatal(err)
	}
	authority, err := os.ReadFile(filepath.Join(pki, "ca.crt"))
	if err != nil {
		h.t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(authority)
	c := &http.Client{Timeout: wait.Timeout, Transport: &http.Transport{
		DialContext: h.dial, TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, RootCAs: pool},
	}}
	if h.clients == nil {
		h.clients = map[string]*http.Client{}
	}
	h.clients[name] = c
	return c
}

// answer is what the API said.
type answer struct {
	status int
	header http.Header
	text   string
	body   map[string]any
}

// at finds a value by its path: at("observed", "state").
func (a *answer) at(path ...string) any {
	var v any = a.body
	for _, name := range path {
		m, ok := v.(map[string]any)
		if !ok {
			return nil
		}
		v = m[name]
	}
	return v
}

func (a *answer) number(path ...string) int64 {
	f, _ := a.at(path...).(float64)
	return int64(f)
}

func (a *answer) word(path ...string) string {
	s, _ := a.at(path...).(string)
	return s
}

// try makes a request as the region's controller. It fails while metald is away.
func (h *host) try(method, path string, body any) (*answer, error) {
	var reader io.Reader
	if body != nil {
		data, err := json.Marshal(body)
		if err != nil {
			return nil, err
		}
		reader = bytes.NewReader(data)
	}
	h.mu.Lock()
	api := h.api
	h.mu.Unlock()
	request, err := http.NewRequestWithContext(context.Background(), method, api+path, reader)
	if err != nil {
		return nil, err
	}
	if body != nil {
		request.Header.Set("Content-Type", "application/json")
	}
	response, err := h.client("atlas").Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, err
	}
	a := &answer{status: response.StatusCode, header: response.Header, text: string(data)}
	if len(data) > 0 && data[0] == '{' {
		if err := json.Unmarshal(data, &a.body); err != nil {
			return nil, err
		}
	}
	return a, nil
}

// call makes a request that has to be answered with the status.
func (h *host) call(status int, method, path string, body any) *answer {
	h.t.Helper()
	a, err := h.try(method, path, body)
	if err != nil {
		h.t.Fatalf("%s %s: %v", method, path, err)
	}
	if a.status != status {
		h.t.Fatalf("%s %s: %d, want %d: %s", method, path, a.status, status, a.text)
	}
	return a
}

// vm is a VM's resource path.
func vm(id string) string { return "/v1/vms/" + id }

// settled waits until the VM is as it is declared, and answers it.
func (h *host) settled(id string) *answer {
	h.t.Helper()
	return h.until(id, "it is as declared", func(a *answer) bool {
		state := map[string]string{"running": "running", "stopped": "stopped", "paused": "paused"}[a.word("desired", "power")]
		return a.number("observed", "generation") == a.number("desired", "generation") &&
			a.number("observed", "restart_generation") == a.number("desired", "restart_generation") &&
			a.word("observed", "state") == state && a.at("observed", "error") == nil
	})
}

// until waits until the VM is what f accepts.
func (h *host) until(id, what string, f func(*answer) bool) (last *answer) {
	h.t.Helper()
	wait.NoError(h.t, id+": "+what, func() error {
		a, err := h.try(http.MethodGet, vm(id), nil)
		if err != nil {
			return err
		}
		if a.status != http.StatusOK || !f(a) {
			return fmt.Errorf("%d %s", a.status, a.text)
		}
		last = a
		return nil
	})
	return last
}

// gone waits until there is no such VM.
func (h *host) gone(id string) {
	h.t.Helper()
	wait.NoError(h.t, id+": gone", func() error {
		a, err := h.try(http.MethodGet, vm(id), nil)
		if err != nil {
			return err
		}
		if a.status != http.StatusNotFound {
			return fmt.Errorf("%d %s", a.status, a.text)
		}
		return nil
	})
}

// spec is a small VM that boots the guest, with the public address, unless it is "".
func (h *host) spec(public string) map[string]any {
	return map[string]any{
		"cpu_millicores": 1000, "memory_mib": 128, "disk_mib": 256,
		"image": map[string]any{
			"ref": "guest@1", "architecture": "amd64", "boot": "kernel", "cmdline": "", "cache_image": false,
			"rootfs": h.region.images.source("rootfs.qcow2"), "kernel": h.region.images.source("vmlinuz"), "initrd": h.region.images.source("initrd"),
		},
		"hostname": "", "ssh_keys": []string{}, "user_data": "", "metadata": map[string]string{},
		"network": map[string]any{
			"egress": "uplink", "public_ipv4": public, "mesh_ipv4": "", "mesh_ipv6": "", "private_mbps": 0, "public_mbps": 0,
			"firewall": map[string]any{"enabled": false, "ingress": []any{}, "egress": []any{}},
		},
		"power": "running",
	}
}

// guestPage asks the guest's HTTP server at a public address, from the world.
func (r *region) guestPage(address, path string) (string, error) {
	response, err := r.world.client().Get("http://" + address + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s%s: %s: %s", address, path, response.Status, data)
	}
	return strings.TrimSpace(string(data)), err
}

// page waits for the guest to answer.
func (r *region) page(address, path string) (text string) {
	r.t.Helper()
	wait.NoError(r.t, "the guest at "+address+" answers "+path, func() (err error) {
		text, err = r.guestPage(address, path)
		return err
	})
	return text
}

// end deletes all VMs, stops metald, and looks for what is left.
func (h *host) end() {
	if !h.running() {
		if err := h.tryStart(); err != nil {
			h.t.Errorf("metald does not start to clean up: %v", err)
			return
		}
	}
	for _, id := range h.ids() {
		if a, err := h.try(http.MethodDelete, vm(id), nil); err != nil || a.status != http.StatusAccepted {
			h.t.Errorf("delete %s: %v %+v", id, err, a)
		}
	}
	wait.NoError(h.t, "all VMs are gone", func() error {
		if ids := h.ids(); len(ids) > 0 {
			return fmt.Errorf("left: %v", ids)
		}
		return nil
	})
	h.noLeaks()
	h.endMesh()
	h.stop()
	if left := findControlGroups(func(path string) bool { return filepath.Base(path) == "freehold-"+h.prefix }); len(left) > 0 {
		h.t.Errorf("left over control groups: %v", left)
	}
}

// endMesh ends what outlives metald as long as there are peers.
func (h *host) endMesh() {
	h.t.Helper()
	h.meshKey()
	wait.NoError(h.t, "the mesh ends", func() error {
		if _, err := os.Stat("/var/run/wireguard/fhm" + h.prefix + ".sock"); !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("its socket is there: %w", err)
		}
		return nil
	})
}

func (h *host) ids() (ids []string) {
	a, err := h.try(http.MethodGet, "/v1/vms", nil)
	if err != nil || a.status != http.StatusOK {
		return []string{fmt.Sprint("unknown: ", err)}
	}
	list, _ := a.at("vms").([]any)
	for _, v := range list {
		id, _ := v.(map[string]any)["id"].(string)
		ids = append(ids, id)
	}
	return ids
}

// noLeaks fails where the host has anything of a VM.
func (h *host) noLeaks() {
	h.t.Helper()
	for what, pattern := range map[string]string{
		"namespaces": "/run/netns/fh-" + h.prefix + "*", "folders of VMs": filepath.Join(h.base, "vms", "*"),
		"folders of sockets": filepath.Join(h.base, "run", "*"), "snapshots": filepath.Join(h.base, "snapshots", "*"),
		"temporary files": filepath.Join(h.temp, "*"),
	} {
		found, err := filepath.Glob(pattern)
		if err != nil {
			h.t.Fatal(err)
		}
		if len(found) > 0 {
			h.t.Errorf("left over %s: %v", what, found)
		}
	}
	if pids := h.processes(); len(pids) > 0 {
		h.t.Errorf("left over processes: %v", pids)
	}
	for _, p := range h.strays() {
		h.t.Errorf("left over process: %s", p)
	}
	if left := findControlGroups(func(path string) bool { return filepath.Base(filepath.Dir(path)) == "freehold-"+h.prefix }); len(left) > 0 {
		h.t.Errorf("left over control groups: %v", left)
	}
	h.noNetwork()
	// Images stay for a day, whole.
	files, err := filepath.Glob(filepath.Join(h.base, "images", "*", "*"))
	if err != nil {
		h.t.Fatal(err)
	}
	hidden, _ := filepath.Glob(filepath.Join(h.base, "images", ".*"))
	for _, f := range append(files, hidden...) {
		if !slices.Contains([]string{"rootfs", "kernel", "initrd", "image.json"}, filepath.Base(f)) {
			h.t.Errorf("left over of images: %s", f)
		}
	}
}

// noNetwork fails where the host's own network has anything of a VM.
func (h *host) noNetwork() {
	h.t.Helper()
	_ = h.in(func() error {
		links, err := netlink.LinkList()
		if err != nil {
			h.t.Error(err)
		}
		for _, l := range links {
			if name := l.Attrs().Name; strings.HasPrefix(name, "fh") && name != "fhm"+h.prefix {
				h.t.Errorf("left over device: %s", name)
			}
		}
		rules, err := exec.Command("nft", "list", "ruleset").CombinedOutput()
		if err != nil {
			h.t.Errorf("nft: %v: %s", err, rules)
		}
		for line := range strings.Lines(string(rules)) {
			if strings.Contains(line, "192.0.2.") || strings.HasPrefix(line, "table") && !strings.Contains(line, "freehold_"+h.prefix) {
				h.t.Errorf("left over in the host's rules: %s", line)
			}
		}
		return nil
	})
}

// strays are processes about this host but metald itself, and the mesh's.
func (h *host) strays() (found []string) {
	entries, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, path := range entries {
		data, err := os.ReadFile(path)
		line := strings.ReplaceAll(string(data), "\x00", " ")
		if err == nil && strings.Contains(line, h.base) && !strings.Contains(line, " dev --data ") {
			found = append(found, path+" "+line)
		}
	}
	return found
}

func findControlGroups(is func(path string) bool) (found []string) {
	_ = filepath.WalkDir("/sys/fs/cgroup", func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.IsDir() && is(path) {
			found = append(found, path)
		}
		return nil
	})
	return found
}

// processes are the QEMUs of this host, by the files that they have open: path of the disk → process ids.
func (h *host) processes() map[string][]string {
	found := map[string][]string{}
	names, _ := filepath.Glob("/proc/[0-9]*/comm")
	for _, path := range names {
		if name, _ := os.ReadFile(path); !strings.HasPrefix(string(name), "qemu-system") {
			continue
		}
		pid := strings.Split(path, "/")[2]
		fds, _ := os.ReadDir("/proc/" + pid + "/fd")
		for _, fd := range fds {
			target, err := os.Readlink("/proc/" + pid + "/fd/" + fd.Name())
			if err != nil || !strings.HasPrefix(target, filepath.Join(h.base, "vms")+"/") || !strings.Contains(filepath.Base(target), "disk.") {
				continue
			}
			if !slices.Contains(found[target], pid) {
				found[target] = append(found[target], pid)
			}
		}
	}
	return found
}
