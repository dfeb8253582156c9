package sandbox

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/server"
)

const (
	maxHosts = 20
	// hostsDir is the directory of the [lan] in the data directory.
	hostsDir = "hosts"
	// lanPort is the port on which hosts and VMs reach the server.
	lanPort = 8079
	// The names of the sandbox's address pool and images.
	poolName, guestImage, talosImage = "sandbox", "sandbox", "sandbox-talos"
	// providerDefaults gives the VMs of tenants the talosim image and a size that suits it.
	providerDefaults = "atlas: {image: " + talosImage + ", cpuMillicores: 1000, memoryMiB: 256, diskMiB: 1024}\n"
)

// region is the sandbox's VM hosts: real metald processes, each in a network namespace.
type region struct {
	*lan
	hosts  int
	metald string
	// images maps the name of each image to the directory of its files.
	images map[string]string
	// cephDir is the directory of the Ceph cluster, or empty if there is none.
	cephDir string
}

// newRegion checks the prerequisites of c.Hosts. Unless c.Server.ProviderDefaults is set, it writes
// providerDefaults to a file and points that setting at it.
func newRegion(c *Config) (*region, error) {
	if os.Geteuid() != 0 {
		return nil, errors.New("--hosts requires root, to create network namespaces and run VMs")
	}
	self, err := os.Executable()
	if err != nil {
		return nil, fmt.Errorf("locate the freehold binary: %w", err)
	}
	bin := filepath.Dir(self)
	r := &region{hosts: c.Hosts, images: map[string]string{}}
	if r.metald, err = exec.LookPath(filepath.Join(bin, "metald")); err != nil {
		if r.metald, err = exec.LookPath("metald"); err != nil {
			return nil, fmt.Errorf(`--hosts requires metald in %s or on PATH; run "make build"`, bin)
		}
	}
	for _, guest := range []struct{ image, flag, dir string }{{guestImage, "guest", c.Guest}, {talosImage, "talosim-guest", c.TalosimGuest}} {
		if guest.dir == "" {
			guest.dir = filepath.Join(bin, "..", "build", guest.flag)
		}
		if _, err := os.Stat(filepath.Join(guest.dir, guestFiles[atlasv1.FileRootFS])); err != nil {
			return nil, fmt.Errorf(`--hosts requires a guest image; run "make guest" or set --%s: %w`, guest.flag, err)
		}
		r.images[guest.image] = guest.dir
	}
	if c.Ceph {
		if err := cluster.CheckInstalled(); err != nil {
			return nil, fmt.Errorf("--ceph: %w, and qemu-block-extra for the hosts", err)
		}
		r.cephDir = c.Server.Data.Join(cephPoolName)
	}
	if r.lan, err = openLAN(c.Server.Data.Join(hostsDir)); err != nil {
		return nil, err
	}
	if c.Server.ProviderDefaults == "" {
		c.Server.ProviderDefaults = filepath.Join(r.dir, "provider-defaults.yaml")
		err = os.WriteFile(c.Server.ProviderDefaults, []byte(providerDefaults), 0o600)
	}
	return r, err
}

// RunHosts runs only the hosts of a sandbox, for a server that runs elsewhere. Both api and handler
// must reach that server. It calls ready once the hosts serve requests.
func RunHosts(ctx context.Context, c Config, api *client.Client, handler http.Handler, ready func(context.Context) error) error {
	r, err := newRegion(&c)
	if err != nil {
		return err
	}
	return r.run(ctx, &sandbox{Server: &server.Server{Handler: handler}, client: api}, ready)
}

// run runs the hosts until ctx is canceled, and then powers off their VMs. It calls ready once the
// hosts serve requests, and the pools and the images exist.
func (r *region) run(ctx context.Context, s *sandbox, ready func(context.Context) error) (err error) {
	var storage *cluster.Cluster
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 20*time.Second)
		defer cancel()
		err = errors.Join(err, r.down(ctx))
		// Ceph stops last, so that the VMs can flush their disks.
		if storage != nil {
			storage.Stop()
		}
	}()
	if err := r.up(ctx, r.hosts); err != nil {
		return err
	}
	if r.cephDir != "" {
		if storage, err = r.startCeph(ctx); err != nil {
			return err
		}
		if err := createCephPool(ctx, s.client, storage.Client()); err != nil {
			return err
		}
	}
	address := netip.AddrPortFrom(r.address(gatewayAddress), lanPort).String()
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err != nil {
		return fmt.Errorf("serve the API to hosts: %w", err)
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return rest.Serve(ctx, listener, s.Handler, rest.ServeOptions{Logger: s.Logger}) })
	started := make(chan struct{}, r.hosts)
	for host := 1; host <= r.hosts; host++ {
		group.Go(func() error {
			return r.runHost(ctx, s.client, host, "http://"+address, func() { started <- struct{}{} })
		})
	}
	group.Go(func() error {
		if err := r.populate(ctx, s.client); err != nil {
			return err
		}
		for range r.hosts {
			select {
			case <-started:
			case <-ctx.Done():
				return nil
			}
		}
		return ready(ctx)
	})
	return group.Wait()
}

func hostName(host int) string { return fmt.Sprint("h", host) }

// command returns a metald command that runs in the host's namespace, with its settings.
func (r *region) command(ctx context.Context, host int, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "nsenter", "--net="+filepath.Join(netnsDir, r.namespace(host)), r.metald)
	uidBase := 200000 + 1000*host // The hosts share one machine, so each needs its own range of UIDs.
	cmd.Args = append(cmd.Args, args...)
	cmd.Args = append(cmd.Args, "--base-dir", filepath.Join(r.mountPoint(), hostName(host)),
		"--name-prefix", r.prefix(host), "--vm-uid-base", fmt.Sprint(uidBase), "--allow-emulation", "--allow-unsynced-tpm")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = 5 * time.Second
	return cmd
}

// join runs "metald join", unless the host has joined before and was not removed since.
func (r *region) join(ctx context.Context, c *client.Client, host int, server string) error {
	joined := r.joinedFile(host)
	if _, err := os.Stat(joined); err == nil {
		if _, err := client.Hosts(c).Get(ctx, hostName(host)); !client.IsNotFound(err) {
			return err
		}
	}
	token, err := client.HostTokens(c).Create(ctx, &atlasv1.HostToken{})
	if err != nil {
		return fmt.Errorf("create host token: %w", err)
	}
	cmd := r.command(ctx, host, "join", "--server", server, "--name", hostName(host), "--token", "-", "--force")
	cmd.Stdin = strings.NewReader(token.Status.Token)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, strings.TrimSpace(string(out)))
	}
	return os.WriteFile(joined, nil, 0o600)
}

// runHost runs a host until ctx is canceled, and joins it whenever it is powered on. It calls started when the host
// serves requests for the first time, or immediately if the host is powered off.
func (r *region) runHost(ctx context.Context, c *client.Client, host int, server string, started func()) error {
	started = sync.OnceFunc(started)
	if r.isOff(host) {
		started()
	}
	for r.awaitPower(ctx, host) {
		if err := r.join(ctx, c, host, server); err != nil && !r.isOff(host) {
			return fmt.Errorf("join host %s: %w", hostName(host), err)
		}
		if err := r.supervise(ctx, host, started); err != nil {
			return err
		}
	}
	return nil
}

// supervise runs a host's metald until ctx is canceled or the host is powered off, and restarts it if it exits. It calls
// started when a process prints its ready line, and fails if the first one exits without that.
func (r *region) supervise(ctx context.Context, host int, started func()) error {
	runtime.LockOSThread() // Pdeathsig fires when the parent thread exits
	defer runtime.UnlockOSThread()
	log, err := os.OpenFile(filepath.Join(r.dir, hostName(host)+".log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return fmt.Errorf("create log of host %s: %w", hostName(host), err)
	}
	defer log.Close()
	hasServed := false
	for !r.isOff(host) {
		cmd := r.command(ctx, host, "serve")
		cmd.Stderr = log
		stdout, err := cmd.StdoutPipe()
		if err == nil {
			err = cmd.Start()
		}
		if err == nil {
			if bufio.NewScanner(stdout).Scan() {
				hasServed = true
				started()
			}
			if r.isOff(host) {
				_ = cmd.Process.Kill() // PowerOff misses a process that has yet to enter the namespace.
			}
			err = cmd.Wait()
		}
		if ctx.Err() != nil || r.isOff(host) {
			break
		}
		if !hasServed {
			return fmt.Errorf("start host %s: %w; see %s", hostName(host), err, log.Name())
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(time.Second):
		}
	}
	return nil
}

// guestFiles maps the files of an image to their names in a guest's directory.
var guestFiles = map[string]string{atlasv1.FileRootFS: "rootfs.qcow2", atlasv1.FileKernel: "vmlinuz", atlasv1.FileInitrd: "initrd"}

// populate creates the address pool and the images, unless they exist.
func (r *region) populate(ctx context.Context, c *client.Client) error {
	pool := &atlasv1.AddressPool{Metadata: meta.Metadata{Name: poolName}}
	pool.Spec.Default = true
	pool.Spec.Ranges = []string{fmt.Sprintf("%s-%s", r.address(firstPoolAddress), r.address(lastPoolAddress))}
	if err := createIfMissing(ctx, client.AddressPools(c), pool); err != nil {
		return fmt.Errorf("create address pool %s: %w", poolName, err)
	}
	for name, dir := range r.images {
		if err := uploadImage(ctx, c, name, dir); err != nil {
			return fmt.Errorf("create image %s: %w", name, err)
		}
	}
	return nil
}

// createIfMissing sets obj to the stored object of that name, which it creates if necessary.
func createIfMissing[S, T any](ctx context.Context, objects client.Collection[S, T], obj *meta.Resource[S, T]) error {
	stored, err := objects.Get(ctx, obj.Metadata.Name)
	if client.IsNotFound(err) {
		stored, err = objects.Create(ctx, obj)
	}
	if err == nil {
		*obj = *stored
	}
	return err
}

func uploadImage(ctx context.Context, c *client.Client, name, dir string) error {
	upload := &atlasv1.ImageSource{}
	image := &atlasv1.Image{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.ImageSpec{RootFS: upload, Kernel: upload, Initrd: upload}}
	if err := createIfMissing(ctx, client.Images(c), image); err != nil {
		return err
	}
	if image.Spec.Kernel == nil || image.Spec.Kernel.URL != "" {
		return nil // The user has replaced the image.
	}
	for file, base := range guestFiles {
		if _, stored := image.Status.Content.Files[file]; stored {
			continue
		}
		f, err := os.Open(filepath.Join(dir, base))
		if err != nil {
			return err
		}
		info, err := f.Stat()
		if err == nil {
			err = c.UploadImageFile(ctx, name, file, f, info.Size())
		}
		_ = f.Close()
		if err != nil {
			return err
		}
	}
	return nil
}
