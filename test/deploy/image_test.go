//go:build integration && soak

//soak:part packaging

package deploy

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// unpackImage converts the image to a runtime bundle with independent tools.
var unpackImage = sync.OnceValue(func() error {
	cmd := exec.Command("sh", "-ec", `skopeo --insecure-policy copy --quiet oci-archive:dist/freehold_`+version+`_oci.tar oci:layout:image
		umoci unpack --image layout:image bundle`)
	cmd.Dir = shared
	_, err := output(cmd)
	return err
})

// container is a process in the image's read-only root file system, with its own PID and network
// namespaces.
type container struct {
	User      struct{ UID, GID int64 }
	Args, Env []string
	Cwd       string

	root, network string
	// mounts maps directories in the container to those outside.
	mounts map[string]string
}

// newContainer returns a container with the image's defaults.
func newContainer(t *testing.T) *container {
	t.Helper()
	check(t, buildDist())
	check(t, unpackImage())
	c := &container{root: filepath.Join(shared, "bundle/rootfs"), network: "fh-deploy-" + rand.Text()[:8], mounts: map[string]string{}}
	check(t, json.Unmarshal([]byte(readFile(t, shared, "bundle/config.json")), &struct{ Process *container }{c}))
	testkit.Namespace(t, c.network)
	run(t, "ip", "-n", c.network, "link", "set", "lo", "up")
	return c
}

// inNetwork returns a command line that runs args in the container's network namespace.
func (c *container) inNetwork(args ...string) []string {
	return append([]string{"nsenter", "--net=/run/netns/" + c.network}, args...)
}

func (c *container) command(t *testing.T) *exec.Cmd {
	script := `mount --make-rprivate /; cd "$0"; mkdir -p proc dev` + "\n"
	for inside := range c.mounts {
		script += fmt.Sprintf("mkdir -p .%s\n", inside)
	}
	script += `mount --bind -o ro "$0" "$0"; cd "$0"; mount -t proc proc proc; mount --rbind /dev dev` + "\n"
	for inside, outside := range c.mounts {
		script += fmt.Sprintf("mount --bind '%s' .%s\n", outside, inside)
	}
	args := slices.Concat(c.inNetwork("sh", "-ec", script+`exec "$@"`, c.root, "env", "-i"), c.Env, []string{
		"/usr/bin/unshare", "--root=" + c.root, "--wd=" + c.Cwd, fmt.Sprint("--setuid=", c.User.UID), fmt.Sprint("--setgid=", c.User.GID),
	}, c.Args)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWPID}
	t.Log(strings.Join(c.Args, " "))
	return cmd
}

// cli returns a client in the container's network namespace.
func (c *container) cli(t *testing.T) cli {
	return cli{command: c.inNetwork(filepath.Join(c.root, "usr/bin/freehold")), home: t.TempDir()}
}

// get fetches a URL from the container's network namespace, like a probe.
func (c *container) get(url string, flags ...string) (string, error) {
	args := c.inNetwork(append([]string{"curl", "--silent", "--show-error", "--fail", "--insecure", "--noproxy", "*", "--max-time", "20", url}, flags...)...)
	return output(exec.Command(args[0], args[1:]...))
}

// copyOf returns a volume that starts as a directory of the image, as Docker's do.
func (c *container) copyOf(t *testing.T, dir string) string {
	volume := filepath.Join(t.TempDir(), "volume")
	run(t, "cp", "-a", c.root+dir, volume)
	return volume
}

func TestImage(t *testing.T) {
	c := newContainer(t)
	if c.User.UID == 0 || c.User.GID == 0 {
		t.Fatalf("the image runs as %+v", c.User)
	}
	roots := readFile(t, c.root, "etc/ssl/certs/ca-certificates.crt")
	if n := strings.Count(roots, "BEGIN CERTIFICATE"); n < 50 || !x509.NewCertPool().AppendCertsFromPEM([]byte(roots)) {
		t.Errorf("the image has %d root certificates, or none is valid", n)
	}
	c.mounts = map[string]string{"/tmp": c.copyOf(t, "/tmp"), "/var/lib/freehold": c.copyOf(t, "/var/lib/freehold")}
	c.Env = append(c.Env, "FREEHOLD_ADMIN_PASSWORD="+password)
	server := proctest.Start(t, c.command(t))
	freehold := c.cli(t)
	freehold.login(t, "https://127.0.0.1:8080", password)
	contains(t, freehold.run(t, "status"), version)

	agent := filepath.Join(t.TempDir(), "agent")
	_, err := c.get("https://127.0.0.1:8080/api/v1/agent-binary", "--output", agent)
	check(t, err)
	check(t, os.Chmod(agent, 0o700))
	contains(t, run(t, agent, "version"), version)
	check(t, server.Stop(syscall.SIGTERM))

	// The demo applies a tenant with the bundled OpenTofu.
	c.Args = []string{c.Args[0], "demo", "--workers", "0"}
	_, err = output(c.command(t))
	check(t, err)
}

func TestNodePluginImage(t *testing.T) {
	dir := t.TempDir()
	layout, bundle := filepath.Join(dir, "layout:image"), filepath.Join(dir, "bundle")
	run(t, "skopeo", "--insecure-policy", "copy", "--quiet", "oci-archive:"+artifact(t, "freehold-csi_*_oci.tar"), "oci:"+layout)
	run(t, "umoci", "unpack", "--image", layout, bundle)
	var c container
	check(t, json.Unmarshal([]byte(readFile(t, bundle, "config.json")), &struct{ Process *container }{&c}))

	// The pod's startup probe runs without any other file, and fails until a kubelet registers the plugin.
	probe := exec.Command(c.Args[0], "-check")
	probe.SysProcAttr = &syscall.SysProcAttr{Chroot: filepath.Join(bundle, "rootfs")}
	_, err := output(probe)
	contains(t, fmt.Sprint(err), "the kubelet has not registered the plugin")
}
