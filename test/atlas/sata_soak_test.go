//go:build integration && soak

//soak:part hardware

package atlas

import (
	"net/http"
	"regexp"
	"strconv"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Commands for the installer. The writer fills the disk with numbered pieces of the CD, and between them
// overwrites and rereads the disk's start. The checker counts the intact pieces. Both bypass the guest's cache.
const (
	sataFunctions = `d() { dd status=none "$@"; }; piece() { printf %512d $1; d if=/dev/sr0 iflag=direct bs=64k skip=$(($1%150)) count=1; }; `
	sataWriter    = sataFunctions + `(n=0; d if=/dev/sr0 of=/dev/sda bs=1M seek=900; until [ -e /stop ]; do ` +
		`piece $n >/p && d if=/p of=/dev/sda oflag=direct bs=128k seek=$((n+64)) && ` +
		`cat /p /bin/busybox | head -c 1048576 >/q && d if=/q of=/dev/sda oflag=direct conv=fsync bs=1M seek=1 && ` +
		`d if=/dev/sda iflag=direct bs=1M skip=1 count=1 | cmp - /q || exit; n=$((n+1)); echo wrote=$n.; done; echo total=$n.) &`
	sataChecker = sataFunctions + `(n=0; while piece $n >/p; ` +
		`d if=/dev/sda iflag=direct bs=128k skip=$((n+64)) count=1 | head -c 66048 | cmp - /p; do n=$((n+1)); done; ` +
		`echo errors=$(dmesg | grep -cE 'exception Emask|I/O error'). intact=$n.) &`
)

// awaitCounter waits until the last "name=N." in a VM's log has reached least, and returns it.
func (s sandbox) awaitCounter(vm, name string, least int) (n int) {
	s.Helper()
	pattern := regexp.MustCompile(`(?s).*` + name + `=(\d+)\.`)
	wait.Until(s, vm+" has "+name+"="+strconv.Itoa(least), func() (string, bool) {
		log, _ := s.command("freehold", "logs", "vm", vm).Output()
		match := pattern.FindSubmatch(log)
		if match != nil {
			n, _ = strconv.Atoi(string(match[1]))
		}
		return proctest.Tail(string(log), 2000), match != nil && n >= least
	})
	s.Logf("%s: %s=%d", vm, name, n)
	return n
}

// typeOnce types a command on the installer's serial console.
func (s sandbox) typeOnce(vm, command string) {
	s.Helper()
	s.shell("answer=42", "echo answer=$((6*7))", vm)
	cmd := s.command("freehold", "console", vm)
	keyboard, err := cmd.StdinPipe()
	s.must(err)
	proctest.Start(s, cmd)
	_, err = keyboard.Write([]byte("\n" + command + "\n"))
	s.must(err)
}

func TestBusySATADiskAndCD(t *testing.T) {
	b := startBucket(t)
	s := startSandbox(t)
	s.freehold("create image installer --file %s --wait", proctest.Tool(s, "installer"))
	s.freehold("create vm a --cdrom installer --disk-bus sata --memory 256Mi --disk 1Gi --wait")
	s.typeOnce("a", sataWriter)
	written := 0
	progress := func() int {
		written = s.awaitCounter("a", "wrote", s.awaitCounter("a", "wrote", written)+2)
		return written
	}
	check := func(vm string, pieces int) {
		s.typeOnce(vm, sataChecker)
		s.awaitCounter(vm, "intact", pieces)
		if n := s.awaitCounter(vm, "errors", 0); n > 0 {
			t.Errorf("the kernel of %s logged %d disk errors", vm, n)
		}
	}

	copies := map[string]int{"snapshot": progress()}
	s.freehold("create vm-snapshot busy --vm a --wait")
	progress()
	b.interrupt(s, http.MethodPut, "create vm-backup full --vm a", sandbox.killHosts)
	s.awaitStored("full")
	copies["backup"] = progress()
	s.freehold("create vm-backup busy --vm a --wait")
	for range 2 {
		s.freehold("migrate vm a --wait")
		progress()
	}
	s.typeOnce("a", "touch /stop")
	check("a", s.awaitCounter("a", "total", written))
	for kind, pieces := range copies {
		s.freehold("create vm %s --%[1]s busy --cdrom installer --wait", kind)
		check(kind, pieces)
	}
}
