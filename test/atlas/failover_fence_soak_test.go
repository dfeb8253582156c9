//go:build integration && soak

//soak:part failover

package atlas

import (
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The patterns that the writers fill the start of a disk with.
const (
	stalePattern = 0xaa
	newPattern   = 0xbb
)

// fenceLab is a Ceph cluster without a server.
type fenceLab struct {
	*cluster.Cluster
	// machines counts the network namespaces.
	machines byte
}

var fenceLabAddress = netip.MustParseAddr("198.18.0.1")

func startFenceLab(t *testing.T) *fenceLab {
	s := sandbox{T: t}
	s.ip("link add lab address 02:00:00:00:00:01 up type bridge")
	t.Cleanup(func() { s.ip("link delete lab") })
	s.ip("address add %s/24 dev lab", fenceLabAddress)
	c, err := cluster.Start(t.Context(), cluster.Options{Dir: t.TempDir(), Address: fenceLabAddress})
	s.must(err)
	t.Cleanup(c.Stop)
	return &fenceLab{Cluster: c}
}

// takeover is a disk that passes from an old host to a new one.
type takeover struct {
	sandbox
	lab      *fenceLab
	admin    ceph.Client
	disk     ceph.Ref
	old, new storageHost
}

// storageHost is a network namespace with an address and a key of its own.
type storageHost struct {
	ceph.Client
	address netip.Addr
}

func (l *fenceLab) newTakeover(t *testing.T) *takeover {
	k := &takeover{T: t, lab: l, admin: l.Client(), disk: ceph.Ref{Namespace: fmt.Sprint("vm.", l.machines), Image: "disk"}}
	k.must(k.admin.EnsureNamespace(t.Context(), k.disk.Namespace))
	k.must(k.admin.Create(t.Context(), k.disk, 4<<20))
	k.old = k.addHost()
	k.new = k.addHost()
	return k
}

// addHost returns a host whose namespace has the name of its user.
func (k *takeover) addHost() storageHost {
	k.lab.machines++
	host := storageHost{Client: k.admin, address: netip.AddrFrom4([4]byte{198, 18, 0, 1 + k.lab.machines})}
	host.User = fmt.Sprintf("fence-%d-%d", os.Getpid(), k.lab.machines)
	k.ip("netns add %s", host.User)
	k.Cleanup(func() { k.ip("netns delete %s", host.User) })
	k.ip("link add lab%d master lab up type veth peer name eth0 netns %s", k.lab.machines, host.User)
	k.ip("-n %s link set eth0 up", host.User)
	k.ip("-n %s address add %s/24 dev eth0", host.User, host.address)
	var err error
	host.Key, err = k.admin.EnsureUser(k.Context(), host.User, ceph.Access{Namespace: k.disk.Namespace, From: host.address})
	k.must(err)
	return host
}

// root runs the ceph command as the administrator.
func (k *takeover) root(args ...string) string {
	out, err := k.lab.Ceph(k.Context(), args...)
	k.must(err)
	return out
}

// qemuIO returns a command that opens the disk on a host.
func (k *takeover) qemuIO(host storageHost, args ...string) *exec.Cmd {
	conf := filepath.Join(k.TempDir(), "ceph.conf")
	k.must(os.WriteFile(conf, host.Config(), 0o600))
	target := fmt.Sprintf("rbd:%s:id=%s:conf=%s", host.Spec(k.disk), host.User, conf)
	return exec.Command("nsenter", slices.Concat([]string{"--net=/run/netns/" + host.User, "qemu-io", "--format", "raw", "--cache", "none"}, args, []string{target})...)
}

// diskWriter is a qemu-io that keeps the disk open.
type diskWriter struct {
	*proctest.Process
	k     *takeover
	input io.Writer
}

func (k *takeover) startWriter(host storageHost) diskWriter {
	cmd := k.qemuIO(host)
	input, err := cmd.StdinPipe()
	k.must(err)
	w := diskWriter{proctest.Start(k, cmd), k, input}
	w.AwaitOutput("qemu-io>")
	return w
}

// write sends a write, calls meanwhile, and reports whether the write succeeds.
func (w diskWriter) write(pattern int, meanwhile func()) bool {
	before := w.Output()
	_, err := fmt.Fprintf(w.input, "write -P %d 0 4k\n", pattern)
	w.k.must(err)
	meanwhile()
	grew := func(text string) bool { return strings.Count(w.Output(), text) > strings.Count(before, text) }
	wait.Until(w.k, "the write ends", func() (string, bool) { return w.Output(), grew("wrote ") || grew("write failed") })
	return grew("wrote ")
}

// writeOnce reports whether a new process on a host can write.
func (k *takeover) writeOnce(host storageHost, pattern int) bool {
	out, _ := k.qemuIO(host, "-c", fmt.Sprintf("write -P %d 0 4k", pattern)).CombinedOutput()
	return strings.Contains(string(out), "wrote ")
}

func (k *takeover) holds(pattern int) bool {
	return k.qemuIO(k.new, "--read-only", "-c", fmt.Sprintf("read -P %d 0 4k", pattern)).Run() == nil
}

func (k *takeover) removeKey() { k.must(k.admin.RemoveUser(k.Context(), k.old.User)) }

// breakLocks blocks only the holders of locks, for the given time.
func (k *takeover) breakLocks(d time.Duration) {
	locks, err := k.admin.Locks(k.Context(), k.disk)
	k.must(err)
	for _, l := range locks {
		k.must(k.admin.BreakLock(k.Context(), k.disk, l, fmt.Sprint("--rbd-blocklist-expire-seconds=", int(d.Seconds()))))
	}
}

// fence does what the server does.
func (k *takeover) fence() {
	k.must(k.admin.Block(k.Context(), k.old.address))
	k.removeKey()
	others, err := k.admin.Evict(k.Context(), k.disk.Namespace, []netip.Addr{k.old.address})
	if err != nil || len(others) > 0 {
		k.Fatalf("the eviction left the locks of %v: %v", others, err)
	}
}

// blockedUntil returns the expiry of each entry of the blocklist for the old host, whether of a client or of a range.
func (k *takeover) blockedUntil() (times []time.Time) {
	for line := range strings.Lines(k.root("osd", "blocklist", "ls")) {
		entry, expiry, _ := strings.Cut(strings.TrimSpace(line), " ")
		if strings.Contains(entry, k.old.address.String()+":") {
			until, err := time.Parse("2006-01-02T15:04:05.999999-0700", expiry)
			k.must(err)
			times = append(times, until)
		}
	}
	return times
}

// attack is a way for the old host to overwrite what the new one has written.
type attack struct {
	// hasWritten gives the old process the disk's lock before it is suspended.
	hasWritten bool
	// restarts makes a new process write instead of the old one.
	restarts bool
}

// succeeds reports whether an attack overwrites the disk despite fence.
func (a attack) succeeds(k *takeover, fence func(*takeover)) bool {
	old := k.startWriter(k.old)
	if a.hasWritten && !old.write(stalePattern, func() {}) {
		k.Fatal("the old host cannot write before it is fenced")
	}
	k.must(old.Signal(syscall.SIGSTOP))
	resume := func() { k.must(old.Signal(syscall.SIGCONT)) }
	fence(k)
	if locks, _ := k.admin.Locks(k.Context(), k.disk); len(locks) > 0 {
		resume() // it passes the lock on when it is asked
	}
	if !k.writeOnce(k.new, newPattern) {
		k.Fatal("the new host cannot write")
	}
	var wrote bool
	if a.restarts {
		wrote = k.writeOnce(k.old, stalePattern)
	} else {
		wrote = old.write(stalePattern, resume)
	}
	if intact := k.holds(newPattern); intact == wrote {
		k.Fatalf("the old host's write returned success=%t, but the disk has intact=%t", wrote, intact)
	}
	return wrote
}

// Each attack must defeat a weaker fence, which shows that it is real, and must fail against the server's.
func TestFenceHoldsWhereWeakerOnesFail(t *testing.T) {
	lab := startFenceLab(t)
	lockOnly := func(*takeover) {}
	breakLock := func(k *takeover) { k.breakLocks(time.Hour) }
	keyAndLock := func(k *takeover) {
		k.removeKey()
		breakLock(k)
	}
	expired := func(k *takeover) {
		k.removeKey()
		k.breakLocks(time.Second)
		wait.Until(k, "the entry expires", func() ([]time.Time, bool) {
			k.root("osd", "blocklist", "add", "127.2.0.1:0/1234") // only a change of the map removes expired entries
			entries := k.blockedUntil()
			return entries, len(entries) == 0
		})
	}
	for _, test := range []struct {
		name string
		attack
		weaker func(*takeover)
	}{
		{"only the exclusive lock against the old process", attack{hasWritten: true}, lockOnly},
		{"only the exclusive lock against a new process", attack{hasWritten: true, restarts: true}, lockOnly},
		{"a deleted key against the old process", attack{hasWritten: true}, (*takeover).removeKey},
		{"a broken lock against a new process", attack{hasWritten: true, restarts: true}, breakLock},
		{"both once the blocklist entry has expired", attack{hasWritten: true}, expired},
		{"both against a process that was suspended before its first write", attack{}, keyAndLock},
	} {
		t.Run(test.name, func(t *testing.T) {
			if !test.succeeds(lab.newTakeover(t), test.weaker) {
				t.Error("the weaker fence holds, so the attack proves nothing")
			}
			k := lab.newTakeover(t)
			if test.succeeds(k, (*takeover).fence) {
				t.Error("the old host has overwritten the disk")
			}
			entries := k.blockedUntil()
			if len(entries) == 0 || slices.MinFunc(entries, time.Time.Compare).Before(time.Now().AddDate(9, 0, 0)) {
				t.Errorf("the fence expires at %v", entries)
			}
		})
	}

	t.Run("the holder of the lock stays blocked after the fence is lifted", func(t *testing.T) {
		lifted := func(k *takeover) {
			k.fence()
			k.must(k.admin.Unblock(t.Context(), k.old.address))
		}
		if (attack{hasWritten: true}).succeeds(lab.newTakeover(t), lifted) {
			t.Error("the old host has overwritten the disk")
		}
	})

	t.Run("a host that runs Ceph's daemons can be fenced", func(t *testing.T) {
		k := lab.newTakeover(t)
		k.root("osd", "blocklist", "range", "add", fenceLabAddress.String()+"/32")
		if !k.writeOnce(k.new, newPattern) || !k.holds(newPattern) {
			t.Error("the OSD has stopped serving other hosts")
		}
	})
}
