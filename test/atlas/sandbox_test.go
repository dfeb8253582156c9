//go:build integration

// Package atlas tests the server, metald and the CLI together, with real QEMU guests. The tests run
// "freehold dev --hosts" in a network namespace without an uplink.
package atlas

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/config"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	const isolated = "FREEHOLD_TEST_ISOLATED"
	if os.Getenv(isolated) != "" {
		os.Exit(m.Run())
	}
	args := append([]string{"unshare", "--net", "sh", "-c", `ip link set lo up && exec "$@"`, "sh"}, os.Args...)
	path, err := exec.LookPath(args[0])
	if err == nil {
		err = syscall.Exec(path, args, append(os.Environ(), isolated+"=1"))
	}
	fmt.Fprintln(os.Stderr, "enter a network namespace:", err)
	os.Exit(1)
}

var hosts = []string{"h1", "h2"}

// sandbox is a "freehold dev" process with two hosts.
type sandbox struct {
	*testing.T
	*shared
}

// shared is the part of a sandbox that its subtests share.
type shared struct {
	dir    string
	owner  *proctest.Owner
	server *proctest.Process
	client *client.Client
	// flags are added to those of "freehold dev".
	flags []string
}

// startSandbox starts a sandbox. When the test ends, it stops it and checks that nothing remains.
func startSandbox(t *testing.T) sandbox { return startSandboxIn(t, t.TempDir()) }

// startSandboxIn is like startSandbox, but keeps the sandbox's files in dir.
func startSandboxIn(t *testing.T, dir string) sandbox {
	s := newSandbox(t, dir)
	s.start()
	return s
}

// newSandbox returns a sandbox that has not started.
func newSandbox(t *testing.T, dir string) sandbox {
	s := sandbox{t, &shared{dir: dir, owner: proctest.NewOwner(t, syscall.SIGKILL)}}
	t.Cleanup(func() {
		if s.server == nil {
			return
		}
		if err := s.server.Stop(syscall.SIGTERM); err != nil {
			t.Errorf("stop the sandbox: %v", err)
		}
		for _, pattern := range []string{"/run/netns/fh-" + s.id() + "*", s.baseDir("")} {
			if left, _ := filepath.Glob(pattern); len(left) > 0 {
				t.Errorf("the sandbox left %v", left)
			}
		}
		if t.Failed() {
			for _, name := range []string{"data/hosts/h1.log", "data/hosts/h2.log", "data/hosts/h3.log"} {
				log, _ := os.ReadFile(filepath.Join(s.dir, name))
				t.Logf("%s:\n%s", name, proctest.Tail(string(log), 6000))
			}
		}
	})
	return s
}

// run runs a subtest, unless an earlier one has failed and left the sandbox in an unknown state.
func (s sandbox) run(name string, f func(sandbox)) {
	if !s.Failed() {
		s.Run(name, func(t *testing.T) { f(sandbox{t, s.shared}) })
	}
}

func (s sandbox) must(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s sandbox) getenv(name string) string {
	return map[string]string{"XDG_CONFIG_HOME": filepath.Join(s.dir, "config")}[name]
}

func (s sandbox) command(binary string, args ...string) *exec.Cmd {
	cmd := proctest.Command(s, binary, args...)
	cmd.Env = append(cmd.Env, "XDG_CONFIG_HOME="+s.getenv("XDG_CONFIG_HOME"))
	return cmd
}

func (s sandbox) start() {
	s.Helper()
	s.startHosts(len(hosts))
}

// startHosts starts the server and the first n hosts. It joins those that the server does not have.
func (s sandbox) startHosts(n int) {
	s.Helper()
	cmd := s.command("freehold", "dev", "--data", filepath.Join(s.dir, "data"), "--machines", "0", "--hosts", fmt.Sprint(n))
	cmd.Args = append(cmd.Args, s.flags...)
	s.server = s.owner.Start(s, cmd)
	s.server.ReadyLine()
	path, err := config.Path(s.getenv)
	s.must(err)
	saved, err := config.Load(path)
	s.must(err)
	dev, _ := saved.Get("dev")
	s.client, err = client.New(client.Config{Server: dev.Server, Token: dev.Token})
	s.must(err)
}

func (s sandbox) id() string {
	id, _ := os.ReadFile(filepath.Join(s.dir, "data/hosts/id"))
	return string(id)
}

func (s sandbox) baseDir(host string) string { return filepath.Join("/run/freehold-dev-"+s.id(), host) }

// freehold runs the CLI with space-separated arguments and returns its output.
func (s sandbox) freehold(format string, args ...any) string {
	s.Helper()
	line := fmt.Sprintf(format, args...)
	return proctest.Run(s, s.command("freehold", strings.Fields(line)...))
}

// fails requires cmd to fail with a message that contains want.
func (s sandbox) fails(cmd *exec.Cmd, want string) {
	s.Helper()
	if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), want) {
		s.Errorf("%v: %v, want an error with %q\n%s", cmd.Args[1:], err, want, out)
	}
}

func (s sandbox) vm(name string) atlasv1.VirtualMachineStatus {
	s.Helper()
	vm, err := client.VirtualMachines(s.client).Get(s.Context(), name)
	s.must(err)
	return vm.Status
}

// request sends one request to the HTTP server in a guest, at its public address.
func (s sandbox) request(vm, path string) (body string, ok bool) {
	s.Helper()
	c := &http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := apitest.Client{T: s.T, URL: "http://" + s.vm(vm).PublicIPv4.String(), HTTP: c}.Try(http.MethodGet, path, nil)
	if err != nil {
		return err.Error(), false
	}
	return strings.TrimSpace(string(resp.Body)), resp.Status == http.StatusOK
}

// get repeats a request until it succeeds.
func (s sandbox) get(vm, path string) string {
	s.Helper()
	return wait.Until(s, vm+" serves "+path, func() (string, bool) { return s.request(vm, path) })
}

// meshRequest returns the path that makes a guest fetch the hostname of vm over the mesh.
func (s sandbox) meshRequest(vm string) string {
	return "/try?url=http://" + s.vm(vm).MeshIPv4.String() + "/hostname"
}

// shell runs a command through "freehold console", and waits for a line of output.
func (s sandbox) shell(want, command string, args ...string) {
	s.Helper()
	cmd := s.command("freehold", append([]string{"console"}, args...)...)
	keyboard, err := cmd.StdinPipe()
	s.must(err)
	console := proctest.Start(s, cmd)
	defer console.Kill()
	wait.Until(s, "the console prints "+want, func() (string, bool) {
		_, _ = io.WriteString(keyboard, command+"\n")
		screen := console.Output()
		return proctest.Tail(screen, 2000), strings.Contains(screen, want)
	})
}

// converged waits until exactly the named VMs exist, each on one host with one reservation and one
// address, no migration is in progress, and only load balancers have other addresses.
func (s sandbox) converged(names ...string) {
	s.Helper()
	wait.NoError(s, fmt.Sprintf("only the VMs %v exist", names), func() error {
		vms, err := client.VirtualMachines(s.client).List(s.Context(), client.ListOptions{})
		if err != nil {
			return err
		}
		var found []string
		ids := map[string][]string{}
		for _, vm := range vms.Items {
			if vm.Status.State != atlasv1.StateRunning || vm.Status.Migration != "" || len(vm.Status.Reservations) != 1 {
				return fmt.Errorf("VM %s: %+v", vm.Metadata.Name, vm.Status)
			}
			found, ids[vm.Status.Host] = append(found, vm.Metadata.Name), append(ids[vm.Status.Host], vm.Status.ID)
		}
		if !slices.Equal(found, names) {
			return fmt.Errorf("the server has %v", found)
		}
		joined, err := client.Hosts(s.client).List(s.Context(), client.ListOptions{})
		if err != nil {
			return err
		}
		for _, host := range joined.Items {
			name := host.Metadata.Name
			var disks []string
			dirs, _ := filepath.Glob(filepath.Join(s.baseDir(name), "vms/[^_]*"))
			for _, dir := range dirs {
				disks = append(disks, filepath.Base(dir))
			}
			slices.Sort(ids[name])
			if !slices.Equal(disks, ids[name]) || host.Status.Allocated.VirtualMachines != int64(len(disks)) {
				return fmt.Errorf("host %s has the disks %v and the allocation %+v, want %v", name, disks, host.Status.Allocated, ids[name])
			}
		}
		balancers, err := client.LoadBalancers(s.client).List(s.Context(), client.ListOptions{})
		if err != nil {
			return err
		}
		pool, err := client.AddressPools(s.client).Get(s.Context(), "sandbox")
		if err == nil && pool.Status.Allocated != int64(len(names)+len(balancers.Items)) {
			return fmt.Errorf("%d addresses are allocated", pool.Status.Allocated)
		}
		return err
	})
}
