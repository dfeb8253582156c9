//go:build integration && soak

//soak:part migration-faults

package metal

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const cold, live = metalv1.MigrationCold, metalv1.MigrationLive

// run runs a subtest on the shared hosts. A failure ends the parent, because it leaves them in an
// unknown state.
func (c *chaos) run(t *testing.T, name string, f func()) {
	t.Helper()
	use := func(t testing.TB) { c.t, c.a.t, c.b.t = t, t, t }
	defer use(t)
	if !t.Run(name, func(t *testing.T) { use(t); f() }) {
		t.FailNow()
	}
}

func TestWatchCopiesDetectsSecondGuest(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	second := &chaos{pair: &pair{region: c.region, a: c.b, address: public(2)}}
	second.boot(c.b.spec(second.address))
	c.slowJournal()
	second.slowJournal()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	if err := c.watchCopies(ctx); !errors.Is(err, errTwoCopies) {
		t.Errorf("got %v", err)
	}
}

// checkDisk reads the journal after a reboot, because the guest's page cache could hide a bad disk.
func (c *chaos) checkDisk() {
	c.t.Helper()
	journal := c.journalAfter(0)
	c.source.must(c.source.atlas().RestartVM(c.t.Context(), migratingVM))
	c.source.waitConverged(migratingVM)
	c.checkJournal(journal)
}

// mustFail injects a fault at a step, and requires the migration to roll back while it lasts.
func (c *chaos) mustFail(mode metalv1.MigrationMode, step string, inject func() (repair func())) (failure *metalv1.Fault) {
	c.t.Helper()
	c.move(guarantees{keepsRunning: mode == live}, func() *host {
		frozen := c.reach(step, c.put(from(c.source, mode)))
		defer inject()()
		frozen.send(syscall.SIGCONT)
		failure = c.destination.waitMigration(c.id, metalv1.MigrationFailed).Error
		c.t.Log(toJSON(failure))
		return c.source
	})
	return failure
}

// newPairWithSmallDestination also returns a function that fills the second host's file system.
func newPairWithSmallDestination(t *testing.T) (p *pair, fill func() (empty func())) {
	t.Helper()
	return newRegion(t).newPairWithSmallDestination()
}

func (r *region) newPairWithSmallDestination() (p *pair, fill func() (empty func())) {
	t := r.t
	t.Helper()
	p = r.newPair("--storage-reserve-mib=0")
	small := p.b
	small.stop()
	if err := unix.Mount("tmpfs", small.base, "tmpfs", 0, "size=640m,mode=711"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		defer func() { _ = unix.Unmount(small.base, unix.MNT_DETACH) }()
		small.cleanup()
	})
	small.start()
	// Shrink the file system, because writing to it could keep a metald stopped past its heartbeat.
	resize := func(size string) error { return unix.Mount("", small.base, "", unix.MS_REMOUNT, "size="+size) }
	return p, func() (empty func()) {
		wait.NoError(p.t, "the file system is full", func() error {
			var fs unix.Statfs_t
			return errors.Join(unix.Statfs(small.base, &fs), resize(fmt.Sprint(int64(fs.Blocks-fs.Bfree)*fs.Bsize)))
		})
		return func() { pathtest.Must(p.t, resize("640m")) }
	}
}

func TestMigrationToFullDisk(t *testing.T) {
	t.Parallel()
	p, fill := newPairWithSmallDestination(t)
	p.boot(p.a.spec(p.address))
	c := &chaos{pair: p, source: p.a, destination: p.b}
	for _, name := range []string{"cold/copy", "cold/final-copy", "live/copy", "live/sending"} {
		c.run(t, name, func() {
			mode, step, _ := strings.Cut(name, "/")
			if failure := c.mustFail(metalv1.MigrationMode(mode), step, fill); failure.Code != metalv1.CodeInsufficientCapacity {
				c.t.Errorf("want %s: %s", metalv1.CodeInsufficientCapacity, toJSON(failure))
			}
		})
	}
	c.checkDisk()
}

// newPairWithSmallSource boots a UEFI guest on the first host, and returns a function that fills its file system.
func newPairWithSmallSource(t *testing.T) (p *pair, fill func() (empty func())) {
	t.Helper()
	p, fill = newPairWithSmallDestination(t)
	p.a, p.b = p.b, p.a
	spec := p.a.spec(p.address)
	spec.MemoryMiB = 512
	spec.Image = metalv1.ImageSpec{
		Ref: "disk@1", Architecture: "amd64", Boot: metalv1.BootDisk, Firmware: metalv1.FirmwareUEFI, RootFS: p.images.source("disk.qcow2"),
	}
	spec.UserData = "#!/bin/sh\nfor i in $(seq 12); do sleep 1; head -c 200000 /dev/urandom >>/blob; sync; done &\n"
	p.boot(spec)
	return p, fill
}

// evacuate moves the VM to the second host.
func (p *pair) evacuate(mode metalv1.MigrationMode) {
	p.t.Helper()
	id := string(mode)
	p.t.Log(toJSON(p.b.migrate(id, from(p.a, mode), metalv1.MigrationReady)))
	p.b.finish(id)
	p.checkOwner(p.b)
}

// checkRefused requires the first host to refuse a migration with the remedy, and to keep the guest's process.
func (p *pair) checkRefused(mode metalv1.MigrationMode, remedy string) {
	p.t.Helper()
	unlocked := func(v *metalv1.VM) bool { return v.Migration == nil }
	before := p.a.until(migratingVM, "unlocked", unlocked).Observed
	m := p.b.migrate("refused-"+string(mode), from(p.a, mode), metalv1.MigrationFailed)
	p.t.Log(m.Error.Message)
	if m.GuestShutDown || m.Error.Reason != metalv1.ReasonSourceRefused || !strings.Contains(m.Error.Message, remedy) {
		p.t.Errorf("want a refusal by the source that says %q: %s", remedy, toJSON(m))
	}
	after := p.a.until(migratingVM, "unlocked", unlocked).Observed
	if toJSON(after.StartedAt) != toJSON(before.StartedAt) {
		p.t.Errorf("the guest was stopped: %s", toJSON(after))
	}
}

// evacuateStopped stops the VM as the server does, moves it to the second host and starts it there.
func (p *pair) evacuateStopped() {
	p.t.Helper()
	p.a.must(p.a.atlas().SetManifest(p.t.Context(), migratingVM, metalv1.Manifest{Sequence: 1, Data: "{}"}))
	p.a.setPower(migratingVM, metalv1.PowerStopped)
	wait.Within(p.t, migrationTimeout, "the guest stops", func() (string, bool) {
		v := p.a.must(p.a.atlas().GetVM(p.t.Context(), migratingVM))
		return toJSON(v.Observed), v.Observed.State == metalv1.StateStopped
	})
	p.evacuate(cold)
	p.b.setPower(migratingVM, metalv1.PowerRunning)
}

func TestMigrationFromFullDisk(t *testing.T) {
	t.Parallel()
	p, fill := newPairWithSmallSource(t)
	journal := p.journalAfter(0)
	empty := fill()
	p.a.until(migratingVM, "is paused by the full disk", func(v *metalv1.VM) bool { return v.Observed.State == metalv1.StateFailed })
	p.checkRefused(cold, "migrate it live")
	p.evacuate(live)
	empty()
	p.checkJournal(journal)

	p.a.migrate("back", from(p.b, live), metalv1.MigrationReady)
	p.a.finish("back")
	journal = p.journalAfter(0)
	fill()
	p.a.waitFault("full")
	p.evacuateStopped()
	p.checkJournal(journal)
}

func TestMigrationWithoutInodes(t *testing.T) {
	t.Parallel()
	p, _ := newPairWithSmallSource(t)
	limit := func(inodes uint64) error {
		return unix.Mount("", p.a.base, "", unix.MS_REMOUNT, fmt.Sprint("nr_inodes=", inodes))
	}
	for _, mode := range []metalv1.MigrationMode{live, cold} {
		journal := p.journalAfter(0)
		wait.NoError(t, "no inode is free", func() error {
			var fs unix.Statfs_t
			return errors.Join(unix.Statfs(p.a.base, &fs), limit(fs.Files-fs.Ffree))
		})
		p.a.waitFault("no free inodes")
		p.evacuate(mode)
		pathtest.Must(t, limit(1000))
		p.checkJournal(journal)
		if mode == live {
			p.a.migrate("back", from(p.b, live), metalv1.MigrationReady)
			p.a.finish("back")
		}
	}
}

func TestMigrationWithoutSpareCapacity(t *testing.T) {
	t.Parallel()
	p, _ := newPairWithSmallDestination(t)
	p.a, p.b = p.b, p.a
	spec := p.a.spec(p.address)
	spec.UserData = "#!/bin/sh\nhead -c 16000000 /dev/urandom >/blob; sync\n"
	p.boot(spec)
	wait.NoError(t, "the guest has written its data", func() error {
		var layer unix.Stat_t
		err := unix.Stat(filepath.Join(p.a.base, "vms", migratingVM, "disk.0.qcow2"), &layer)
		if err == nil && layer.Size < 16_000_000 {
			return fmt.Errorf("the disk has %d bytes", layer.Size)
		}
		return err
	})
	journal := p.journalAfter(0)
	// Restart metald, which caches the disk usage for a minute.
	p.a.stop()
	p.a.start()
	const spareMiB = 8
	sizeMiB := 640 - p.a.sync(metalv1.Sync{}).Capacity.Available.StorageMiB + spareMiB
	pathtest.Must(t, unix.Mount("", p.a.base, "", unix.MS_REMOUNT, fmt.Sprintf("size=%dm", sizeMiB)))
	p.checkRefused(live, "stop the virtual machine")
	p.checkRefused(cold, "stop the virtual machine")
	journal = p.checkJournal(journal)
	p.evacuateStopped()
	p.checkJournal(journal)
}

func TestMigrationOverCorruptingLink(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	// Handshakes and heartbeats are too short to match. A veth device does not verify checksums.
	corrupt := func() func() {
		return c.source.filter("output", "tcp sport 9002 meta length > 4000 @th,1600,32 set 0xdeadbeef")
	}
	// The final copy is short enough to outrun a fault that is injected at its own step.
	for name, step := range map[string]string{"copy": "copy", "final-copy": "stop"} {
		c.run(t, "cold/"+name, func() {
			c.interrupt(cold, step, fault{"corrupt", func(c *chaos) func() {
				restore := corrupt()
				return func() {
					if m := c.awaitFault(); m.Error == nil || !strings.Contains(m.Error.Message, "bad record MAC") {
						c.t.Errorf("the corruption was not reported: %s", toJSON(m))
					}
					restore()
				}
			}})
		})
	}
	c.run(t, "live/sending", func() { c.mustFail(live, "sending", corrupt) })
	c.checkDisk()
}

// signalQEMU signals the host's QEMU processes.
func (h *host) signalQEMU(s syscall.Signal) {
	for _, pids := range h.processes() {
		for _, text := range pids {
			if pid, err := strconv.Atoi(text); err == nil {
				_ = syscall.Kill(pid, s)
			}
		}
	}
}

func TestMigrationToHungReceiver(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	c.run(t, "metald", func() {
		c.interrupt(live, "sending", fault{"hang", func(c *chaos) func() {
			c.destination.send(syscall.SIGSTOP)
			return func() {
				defer c.destination.send(syscall.SIGCONT)
				restored := fmt.Sprintf(`"migration":%q,"vm":%q,"state":"restored"`, c.id, migratingVM)
				wait.Until(c.t, "the source takes the guest back", func() (string, bool) {
					return "", strings.Contains(c.source.logs.String(), restored)
				})
				c.checkJournal(c.journalAfter(0))
			}
		}})
	})
	c.run(t, "qemu", func() {
		c.mustFail(live, "sending", func() func() {
			c.destination.signalQEMU(syscall.SIGSTOP)
			return func() { c.destination.signalQEMU(syscall.SIGCONT) }
		})
	})
}

func TestMigrationWithLostHost(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	lose := func(h *host, mode metalv1.MigrationMode, step string) {
		frozen := c.reach(step, c.put(from(c.source, mode)))
		h.kill()
		h.signalQEMU(syscall.SIGKILL)
		frozen.send(syscall.SIGCONT)
	}
	force := func(h *host, action string) {
		wait.NoError(c.t, "a forced "+action+" is accepted", func() error {
			a, err := h.try("POST", migrationPath(c.id)+"/"+action+"?force=true", nil)
			if err == nil && a.Status >= 300 {
				err = errors.New(string(a.Body))
			}
			return err
		})
	}
	for mode, step := range map[metalv1.MigrationMode]string{cold: "final-copy", live: "sent"} {
		c.run(t, string(mode)+"/destination", func() {
			c.move(guarantees{keepsRunning: mode == live}, func() *host {
				lose(c.destination, mode, step)
				force(c.source, "abort")
				c.checkJournal(c.journalAfter(0))
				c.destination.start()
				force(c.destination, "abort")
				c.destination.waitMigration(c.id, metalv1.MigrationAborted)
				return c.source
			})
		})
		c.run(t, string(mode)+"/source", func() {
			c.move(guarantees{keepsRunning: mode == live}, func() *host {
				lose(c.source, mode, "start")
				force(c.destination, "finish")
				c.destination.waitMigration(c.id, metalv1.MigrationCompleted)
				c.checkJournal(c.journalAfter(0))
				c.source.start()
				force(c.source, "finish")
				return c.destination
			})
		})
	}
}

// This test is not parallel, because its guest uses a whole CPU.
func TestMigrationOfBusyGuest(t *testing.T) {
	// The guest rewrites a file in a loop. Its journal starts only after that.
	const userData = `#!/bin/sh
mkdir -p /memory /disk && mount -t tmpfs tmpfs /memory && cd %s && yes | head -c %d >a || exit
while :; do dd if=a of=b bs=1M conv=notrunc,fsync; done >/dev/null 2>&1 &
wget -q -O /dev/null --post-data= http://127.0.0.1/log?interval=10ms
`
	for _, tt := range []struct {
		name, directory          string
		fileMiB, throughputMiBps int
	}{
		{"memory", "/memory", 16, 32},
		{"memory over a slow link", "/memory", 2, 3},
		{"disk over a slow link", "/disk", 2, 3},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newPair(t)
			spec := p.a.spec(p.address)
			spec.Compute.MemoryMiB = 192
			spec.UserData = fmt.Sprintf(userData, tt.directory, tt.fileMiB<<20)
			p.a.create(migratingVM, spec)
			c := &chaos{pair: p, source: p.a, destination: p.b}
			c.move(guarantees{keepsRunning: true}, func() *host {
				request := from(c.source, live)
				request.ThroughputMiBps = tt.throughputMiBps
				t.Log(toJSON(c.destination.migrate(c.id, request, metalv1.MigrationReady)))
				c.destination.finish(c.id)
				return c.destination
			})
		})
	}
}

func TestMigrationWithStalledMirror(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	c.move(guarantees{keepsRunning: true}, func() *host {
		spec := from(c.source, live)
		spec.ThroughputMiBps = 4
		stopEcho := c.startEcho()
		c.reach("sending", c.put(spec)).send(syscall.SIGCONT)
		c.destination.awaitMemoryCopy(c.id)
		// NBD replies are the only packets from the destination that carry more data than a heartbeat.
		restore := c.source.filter("input", "tcp dport 9002 tcp flags psh ip length > 80 drop")
		defer restore()

		m := c.destination.waitMigration(c.id, metalv1.MigrationFailed)
		t.Logf("the guest did not answer for %s: %s", stopEcho(), toJSON(m))
		if m.Error.Code != metalv1.CodeUnavailable || m.Error.Reason != "" {
			t.Errorf("want a failure that allows another destination: %s", toJSON(m.Error))
		}
		return c.source
	})

	c.move(guarantees{keepsRunning: true}, func() *host {
		c.destination.migrate(c.id, from(c.source, live), metalv1.MigrationReady)
		c.destination.finish(c.id)
		return c.destination
	})
}

// This test is not parallel, because its guest uses a whole CPU.
func TestMigrationOfGuestThatOutrunsLink(t *testing.T) {
	// A connection to port 9 makes the guest write 400 MiB, bypassing its page cache so that its memory stays the same.
	const userData = `#!/bin/sh
mkdir -p /memory && mount -t tmpfs tmpfs /memory && yes | head -c 4194304 >/memory/a || exit
(nc -l -p 9 && for i in $(seq 100); do dd if=/memory/a of=/burst-$i bs=1M oflag=direct; done) >/dev/null 2>&1 &
wget -q -O /dev/null --post-data= http://127.0.0.1/log?interval=10ms
`
	p := newPair(t)
	spec := p.a.spec(p.address)
	spec.DiskMiB = 640
	spec.UserData = userData
	p.a.create(migratingVM, spec)
	c := &chaos{pair: p, source: p.a, destination: p.b}
	c.move(guarantees{keepsRunning: true}, func() *host {
		c.source.namespace.sh(t, "tc qdisc add dev eth0 root tbf rate 32mbit burst 256kb latency 50ms")
		stopEcho := c.startEcho()
		c.reach("sending", c.put(from(c.source, live))).send(syscall.SIGCONT)
		c.destination.awaitMemoryCopy(c.id)
		trigger, err := c.outside.dial(t.Context(), "tcp", c.address+":9")
		if err != nil {
			t.Fatal(err)
		}
		_ = trigger.Close()

		m := c.destination.waitMigration(c.id, metalv1.MigrationFailed)
		t.Logf("the guest did not answer for %s: %s", stopEcho(), toJSON(m))
		if m.Error.Reason != metalv1.ReasonLiveTimeout || !strings.Contains(m.Error.Message, "MiB behind") {
			t.Errorf("want a failure that names the backlog: %s", toJSON(m.Error))
		}
		return c.source
	})

	c.source.namespace.sh(t, "tc qdisc del dev eth0 root")
	c.move(guarantees{keepsRunning: true}, func() *host {
		c.destination.migrate(c.id, from(c.source, live), metalv1.MigrationReady)
		c.destination.finish(c.id)
		return c.destination
	})
}

// The abort races with the step, which may still be creating files and processes.
func TestMigrationAborts(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	for _, name := range []string{
		"cold/image", "cold/lock", "cold/snapshot", "cold/copy", "cold/stop", "cold/final-copy", "cold/install", "cold/launch", "cold/start",
		"live/install", "live/launch", "live/live", "live/sending", "live/sent", "live/start", "live/release",
	} {
		c.run(t, name, func() {
			mode, step, _ := strings.Cut(name, "/")
			c.move(guarantees{discardsWrites: true}, func() *host {
				c.reach(step, c.put(from(c.source, metalv1.MigrationMode(mode)))).send(syscall.SIGCONT)
				c.destination.abort(c.id)
				return c.source
			})
		})
	}
	c.checkDisk()
}

// TestMigrationFaults has every combination.
func TestMigrationFaultSample(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	c.interrupt(metalv1.MigrationLive, "sent", killDestination)
	c.interrupt(metalv1.MigrationLive, "sending", killSource)
	c.interrupt(metalv1.MigrationLive, "start", cutLink)
	c.interrupt(metalv1.MigrationCold, "stop", killSource)
}
