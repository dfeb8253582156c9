//go:build integration && soak

//soak:part upgrade

package atlas

import (
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

var keep = flag.String("keep", "", "write testdata/VERSION.tar.gz, a fixture for TestUpgrade")

// The fixtures depend on these values. The addresses are free, because the tests have their own network namespace.
const (
	fixtureInbox       = "127.0.0.1:4195"
	fixtureDestination = "127.0.0.1:4196"
	fixturePassword    = "a-password-from-an-earlier-version"
	fixtureSecret      = "a-secret-from-an-earlier-version"
	fixtureMessages    = 3
)

// bootCounter is a boot sector that counts its boots on its own disk, and prints the count. It shows
// which state of a disk a VM has, and is small enough for a fixture.
var bootCounter = strings.Join([]string{
	"\x31\xc0\x8e\xd8\x8e\xc0",                             // ds = es = 0
	"\xfe\x06\x41\x7c",                                     // Increment the digit in the message.
	"\xb8\x01\x03\xbb\x00\x7c\xb9\x01\x00\xb6\x00\xcd\x13", // Write this sector back with the BIOS.
	"\xbe\x3c\x7c\xb9\x07\x00\xba\xf8\x03\xfc\xf3\x6e",     // Send the message to the serial port.
	"\xba\x02\x06\xb8\x00\x01\xef\xb2\x00",                 // Enable the ACPI power button.
	"\xfb\xf4\xed\xf6\xc4\x01\x74\xf8",                     // Wait until it is pressed.
	"\xb2\x04\xb8\x00\x20\xef\xfa\xf4",                     // Power off.
	"boot 0\n",
}, "")

// TestUpgrade starts this build on the data directories that each release has left: those of a server, two
// hosts and a stream node. It judges the result by the data of the workloads.
func TestUpgrade(t *testing.T) {
	if *keep != "" {
		t.Run("create", func(t *testing.T) { createFixture(t, "testdata/"+*keep+".tar.gz") })
	}
	archives, err := filepath.Glob("testdata/v*.tar.gz")
	if err != nil || len(archives) == 0 {
		t.Fatal("no fixtures:", err)
	}
	for _, archive := range archives {
		t.Run(strings.TrimSuffix(filepath.Base(archive), ".tar.gz"), func(t *testing.T) {
			s := newFixtureSandbox(t)
			proctest.Run(s, exec.Command("tar", "-C", s.dir, "--numeric-owner", "-xzf", archive))
			s.start()
			s.run("messages", sandbox.checkOldMessages)
			s.run("VM", sandbox.checkOldVM)
			s.run("tenant", sandbox.checkOldTenant)
			s.run("password", func(s sandbox) { s.withInput(fixturePassword, "login --name ada --username ada --password-stdin") })
		})
	}
}

func newFixtureSandbox(t *testing.T) sandbox {
	s := newSandbox(t, t.TempDir())
	s.flags = []string{"--machines", "2"}
	return s
}

func createFixture(t *testing.T, archive string) {
	s := newFixtureSandbox(t)
	s.start()
	s.withInput(fixturePassword, "create user ada --role edit --password-stdin")

	s.freehold("create tenant prod --control-planes 1 --workers 1 --wait")
	s.kubectl("create configmap greeting --from-literal text=before-the-snapshot")
	s.freehold("create etcd-snapshot old -t prod --wait")
	s.kubectl("delete configmap greeting")
	s.kubectl("create configmap greeting --from-literal text=after-the-snapshot")

	// Nothing listens at the destination, so the messages stay in the buffer.
	s.withInput(fixtureSecret, "set secret token --all-nodes --wait")
	s.withInput(fmt.Sprintf(`{input: {http_server: {address: %q}}, buffer: {disk: {}}, output: {http_client: {url: "http://%s", headers: {Token: "${secret:token}"}}}}`,
		fixtureInbox, fixtureDestination), "run stream inbox --node local -f - --wait")
	for n := range fixtureMessages {
		response, err := http.Post("http://"+fixtureInbox+"/post", "text/plain", strings.NewReader(fmt.Sprint(n)))
		s.must(err)
		s.must(response.Body.Close())
	}

	s.freehold("create volume data --size 16Mi")
	s.onVolume("printf old-data >file")
	image := filepath.Join(s.dir, "counter.raw")
	s.must(os.WriteFile(image, []byte(bootCounter+strings.Repeat("\x00", 510-len(bootCounter))+"\x55\xaa"), 0o600))
	s.must(os.Truncate(image, 1<<20))
	s.freehold("create image counter --file %s --firmware bios --wait", image)
	s.freehold("create vm counter --image counter --memory 128Mi --disk 16Mi --volume data --wait")
	s.awaitBoot(1)
	s.freehold("create vm-backup first-boot --vm counter --wait")
	s.powerCycle(2)
	s.freehold("create vm-snapshot second-boot --vm counter --wait")
	s.powerCycle(3)

	// Leave out the sandbox's own images and the hosts' copies of them. They are large, and each start uploads them again.
	s.freehold("delete image sandbox sandbox-talos --yes")
	wait.Until(s, "only the image counter is stored", func() ([]string, bool) {
		blobs, _ := filepath.Glob(filepath.Join(s.dir, "data/blobs/images/[0-9a-f]*"))
		return blobs, len(blobs) == 1
	})
	s.must(s.server.Stop(syscall.SIGTERM))
	s.server = nil
	kernels, err := filepath.Glob(filepath.Join(s.dir, "data/hosts/*/images/*/kernel"))
	s.must(err)
	for _, kernel := range kernels {
		s.must(os.RemoveAll(filepath.Dir(kernel)))
	}
	s.must(os.MkdirAll(filepath.Dir(archive), 0o755))
	proctest.Run(s, exec.Command("tar", "-C", s.dir, "--numeric-owner", "--sparse", "--exclude=deletion.headroom", "-czf", archive, "data"))
}

func (s sandbox) checkOldMessages() {
	var delivered sync.Map
	destination := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		delivered.Store(string(body), r.Header.Get("Token"))
	}))
	s.must(destination.Listener.Close())
	var err error
	destination.Listener, err = net.Listen("tcp", fixtureDestination)
	s.must(err)
	destination.Start()
	defer destination.Close()
	for n := range fixtureMessages {
		wait.Until(s, fmt.Sprintf("message %d arrives with the secret", n), func() (any, bool) {
			token, _ := delivered.Load(fmt.Sprint(n))
			return token, token == fixtureSecret
		})
	}
}

func (s sandbox) checkOldVM() {
	s.awaitBoot(4)
	s.freehold("migrate vm counter --wait")
	s.powerCycle(5)
	s.freehold("rollback vm counter --snapshot second-boot --yes --wait")
	s.awaitBoot(3)
	s.freehold("restore vm counter --backup first-boot --yes --wait")
	s.awaitBoot(2)

	s.freehold("stop vm counter --wait")
	s.freehold("delete vm-snapshot second-boot --yes")
	s.freehold("detach volume data --wait")
	if got := s.onVolume("cat file"); got != "old-data" {
		s.Errorf("the file on the volume has %q", got)
	}
}

func (s sandbox) checkOldTenant() {
	expect := func(want string) {
		s.freehold("wait tenant/prod")
		if got := s.kubectl("get configmap greeting -o jsonpath={.data.text}"); got != want {
			s.Fatalf("the ConfigMap has %q, want %q", got, want)
		}
	}
	expect("after-the-snapshot")
	s.freehold("restore tenant prod --snapshot old --force --wait")
	expect("before-the-snapshot")
}

// withInput is like freehold, with text on standard input.
func (s sandbox) withInput(text, args string) {
	s.Helper()
	cmd := s.command("freehold", strings.Fields(args)...)
	cmd.Stdin = strings.NewReader(text)
	proctest.Run(s, cmd)
}

// kubectl runs kubectl against the tenant prod with new credentials.
func (s sandbox) kubectl(args string) string {
	s.Helper()
	dir := s.TempDir()
	kubeconfig := filepath.Join(dir, "kubeconfig")
	s.freehold("kubeconfig prod --file %s", kubeconfig)
	cmd := exec.Command(proctest.Tool(s, "kubectl"), "--kubeconfig", kubeconfig, "--cache-dir", dir)
	cmd.Args = append(cmd.Args, strings.Fields(args)...)
	return proctest.Run(s, cmd)
}

// onVolume runs a script in the root of the volume "data", in a temporary VM.
func (s sandbox) onVolume(script string) string {
	s.Helper()
	s.freehold("create vm helper %s --volume data --wait", small)
	s.guestVolume(http.MethodPut, "helper", "data")
	out := s.ssh("helper", "cd /run/volumes/data && "+script)
	s.guestVolume(http.MethodDelete, "helper", "data")
	s.freehold("delete vm helper --yes")
	return out
}

// powerCycle restarts the VM counter and requires its nth boot.
func (s sandbox) powerCycle(n int) {
	s.Helper()
	s.freehold("stop vm counter --wait")
	s.freehold("start vm counter --wait")
	s.awaitBoot(n)
}

// awaitBoot waits until the last count that the VM counter has printed is n.
func (s sandbox) awaitBoot(n int) {
	s.Helper()
	wait.Until(s, fmt.Sprint("the guest prints boot ", n), func() (string, bool) {
		log, _ := s.command("freehold", "logs", "vm", "counter").CombinedOutput()
		return string(log), strings.HasSuffix(strings.TrimSpace(string(log)), fmt.Sprint("boot ", n))
	})
}
