//go:build integration && soak

// Package talos tests Freehold against real Talos in QEMU. See tools/taloslab/README.md.
package talos

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

var hold = flag.Bool("hold", false, "keep the lab running after a failure, until it is interrupted")

// The lab has a network namespace to itself, so its addresses and ports cannot be in use.
const (
	network      = "10.77.0.0/28"
	hostAddress  = "10.77.0.1"
	registryPort = "5000"
	// stepTimeout limits each command and wait. Emulated guests take minutes to boot.
	stepTimeout = 30 * time.Minute
)

// lab is a network without an uplink, with DHCP and a registry mirror.
type lab struct {
	root   *testing.T
	t      *testing.T // the current step
	images string     // the output of tools/taloslab/build.sh
	dir    string     // logs, disks and the server's data
	env    []string

	registry *registry
}

func startLab(t *testing.T) *lab {
	t.Helper()
	if links, err := net.Interfaces(); err != nil || len(links) != 1 || os.Getenv("FREEHOLD_TALOSLAB") == "" {
		t.Fatal(`the lab needs its images and an empty network namespace; run "make test-talos"`)
	}
	dir, err := filepath.Abs("../../build/taloslab/" + t.Name())
	pathtest.Must(t, err, os.RemoveAll(dir), os.MkdirAll(dir, 0o700))
	l := &lab{root: t, t: t, images: proctest.Tool(t, "taloslab"), dir: dir}
	l.env = append(os.Environ(), "XDG_CONFIG_HOME="+l.path("config"), "KUBECONFIG="+l.path("kubeconfig"),
		"TALOSCONFIG="+l.path("talosconfig"), "FREEHOLD_ADMIN_PASSWORD="+proctest.AdminPassword,
		"PATH="+strings.Join([]string{proctest.BinDir(t), filepath.Dir(proctest.Tool(t, "kubectl")),
			filepath.Dir(proctest.Tool(t, "talosctl")), os.Getenv("PATH")}, ":"))

	l.run("ip link set lo up && ip link add br0 up type bridge && ip address add %s/28 dev br0", hostAddress)
	t.Cleanup(func() { // for the next test
		links, _ := net.Interfaces()
		for _, link := range links[1:] {
			_ = exec.Command("ip", "link", "delete", link.Name).Run()
		}
	})
	l.registry = serveRegistry(t, net.JoinHostPort(hostAddress, registryPort), filepath.Join(l.images, "images"))
	l.start("dnsmasq", "dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --log-facility=- --user=root --interface=br0"+
		" --no-resolv --no-hosts --address=/#/ --log-queries --leasefile-ro --no-ping --dhcp-range=10.77.0.0,static,12h"+
		" --dhcp-host=52:54:00:77:00:11,10.77.0.11 --dhcp-host=52:54:00:77:00:12,10.77.0.12")
	return l
}

func (l *lab) startServer() {
	l.t.Helper()
	l.start("server", "freehold server --data data --listen 127.0.0.1:8080")
	l.until(`printf %%s "$FREEHOLD_ADMIN_PASSWORD" |
		freehold login https://127.0.0.1:8080 --username admin --password-stdin --certificate-authority data/tls.crt`)
}

// publishImage adds an image with a shell and the given executables to the registry. Call it before any machine boots.
func (l *lab) publishImage(name string, executables ...string) {
	l.t.Helper()
	root := l.path("images/" + name)
	l.run("umask 022 && mkdir -p %[1]q && tar -C %[1]q -xf %[2]q/images/pause/any.tar", root, l.images)
	l.run("for name in sh mkdir rm; do ln -s busybox %q/usr/bin/$name; done", root)
	for _, executable := range executables {
		l.run("install -m 755 %q %q/usr/bin", executable, root)
	}
	l.run("tar -C %[1]q -cf %[1]q.tar .", root)
	pathtest.Must(l.t, l.registry.add(name+"/any", root+".tar"))
}

func (l *lab) path(name string) string { return filepath.Join(l.dir, name) }

// step runs part of a scenario as a subtest, and ends the test if it fails.
func (l *lab) step(name string, run func(t *testing.T)) {
	parent := l.t
	defer func() { l.t = parent }()
	if parent.Run(name, func(t *testing.T) { l.t = t; run(t) }) {
		return
	}
	out, _ := l.try("freehold describe $(freehold get tenants -o name); freehold get machines -o wide")
	parent.Logf("%s\nThe logs are in %s.", out, l.dir)
	if *hold {
		parent.Logf("Enter the lab with: nsenter -t %d -n env XDG_CONFIG_HOME=%s $SHELL", os.Getpid(), l.path("config"))
		parent.Logf("Continue with the next step with: kill -USR1 %d", os.Getpid())
		signals := make(chan os.Signal, 1)
		signal.Notify(signals, os.Interrupt, syscall.SIGTERM, syscall.SIGUSR1)
		defer signal.Stop(signals)
		if <-signals == syscall.SIGUSR1 {
			return
		}
	}
	parent.FailNow()
}

func (l *lab) command(ctx context.Context, script string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "bash", "-eo", "pipefail", "-c", script)
	cmd.Dir, cmd.Env, cmd.WaitDelay = l.dir, l.env, time.Second
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	return cmd
}

// try runs a shell script and returns its standard output. Errors include its standard error.
func (l *lab) try(script string) (string, error) {
	ctx, cancel := context.WithTimeout(l.t.Context(), stepTimeout)
	defer cancel()
	transcript := l.openLog("commands")
	defer transcript.Close()
	fmt.Fprintf(transcript, "%s $ %s\n", time.Now().Format(time.TimeOnly), script)
	var stdout, stderr bytes.Buffer
	cmd := l.command(ctx, script)
	cmd.Stdout, cmd.Stderr = io.MultiWriter(&stdout, transcript), io.MultiWriter(&stderr, transcript)
	if err := cmd.Run(); err != nil {
		return stdout.String(), fmt.Errorf("%s: %w\n%s", script, err, &stderr)
	}
	return strings.TrimSpace(stdout.String()), nil
}

// run runs a shell script that must succeed, and returns its standard output.
func (l *lab) run(format string, args ...any) string {
	l.t.Helper()
	out, err := l.try(fmt.Sprintf(format, args...))
	if err != nil {
		l.t.Fatalf("%v%s", err, out)
	}
	return out
}

// expect runs a shell script whose output must match a regular expression.
func (l *lab) expect(pattern, format string, args ...any) {
	l.t.Helper()
	if out := l.run(format, args...); !regexp.MustCompile(pattern).MatchString(out) {
		l.t.Fatalf("%s printed %q, which does not match %q", fmt.Sprintf(format, args...), out, pattern)
	}
}

// until repeats a shell script until it succeeds. It pauses, to leave the CPUs to the guests.
func (l *lab) until(format string, args ...any) {
	l.t.Helper()
	script := fmt.Sprintf(format, args...)
	tick := time.Tick(5 * time.Second)
	wait.Within(l.t, stepTimeout, script, func() (string, bool) {
		<-tick
		out, err := l.try(script)
		return fmt.Sprint(out, err), err == nil
	})
}

func (l *lab) openLog(name string) *os.File {
	file, err := os.OpenFile(l.path(name+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	pathtest.Must(l.t, err)
	return file
}

// start runs a command in the background, with its output in NAME.log, and returns a function
// that terminates it. It is terminated at the latest when the test ends.
func (l *lab) start(name, command string) (stop func()) {
	l.t.Helper()
	log := l.openLog(name)
	defer log.Close()
	cmd := l.command(context.Background(), "exec "+command)
	cmd.Stdout, cmd.Stderr = log, log
	p := proctest.NewOwner(l.root, syscall.SIGTERM).Start(l.t, cmd)
	return func() { _ = p.Stop(syscall.SIGTERM) }
}

// machine is a QEMU guest with one disk, which ignores discard requests. It always boots the lab's
// kernel, as a machine that boots from the network does.
type machine struct {
	name       string
	id, cpus   int
	diskDevice string // "scsi-hd" is /dev/sda and "virtio-blk-pci" is /dev/vdb
	powerOff   func()
}

// addMachine boots a machine with a blank disk. id is the last byte of its DHCP address: 11 or 12.
func (l *lab) addMachine(name string, id, cpus int, diskDevice string) *machine {
	m := &machine{name: name, id: id, cpus: cpus, diskDevice: diskDevice}
	l.run("ip tuntap add %s mode tap && ip link set %[1]s master br0 up", name)
	l.bootBlank(m)
	return m
}

// object returns the name of the machine's Freehold object, which is its UUID.
func (m *machine) object() string { return fmt.Sprint("00000000-0000-4000-8000-0000000077", m.id) }

// bootBlank gives a machine that is off a blank disk, and boots it.
func (l *lab) bootBlank(m *machine) {
	l.run("rm -f %s.raw && truncate -s 8G %[1]s.raw", m.name)
	l.powerOn(m)
}

func (l *lab) powerOn(m *machine) {
	m.powerOff = l.start(m.name, fmt.Sprintf(`%[4]q/qemu -machine q35 -accel tcg -cpu Westmere,+rdrand -smp %[6]d -m 3072 \
		-nodefaults -display none -serial stdio -uuid %[5]s \
		-kernel %[4]q/vmlinuz -initrd %[4]q/initrd -append "$(cat %[4]q/cmdline)" \
		-drive id=root,file=%[4]q/rootfs.squashfs,format=raw,if=none,readonly=on -device virtio-blk-pci,drive=root \
		-drive id=disk,file=%[1]s.raw,format=raw,if=none,cache=unsafe,discard=ignore -device virtio-scsi-pci -device %[3]s,drive=disk \
		-netdev tap,id=net,ifname=%[1]s,script=no,downscript=no -device virtio-net-pci,netdev=net,mac=52:54:00:77:00:%[2]d,romfile=`,
		m.name, m.id, m.diskDevice, l.images, m.object(), m.cpus))
}
