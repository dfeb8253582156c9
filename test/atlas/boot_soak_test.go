//go:build integration && soak

//soak:part hardware

package atlas

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func (s sandbox) awaitPrinted(command, text string, count int) {
	s.Helper()
	wait.Within(s, 3*time.Minute, fmt.Sprintf("%q prints %q %d times", command, text, count), func() (string, bool) {
		output := s.freehold("%s", command)
		return proctest.Tail(output, 4000), strings.Count(output, text) >= count
	})
}

func (s sandbox) awaitReady(vm string) {
	s.Helper()
	wait.Until(s, vm+" is Ready", func() (*meta.Condition, bool) {
		ready := meta.FindCondition(s.vm(vm).Conditions, meta.ConditionReady)
		return ready, ready.Status == meta.ConditionTrue
	})
}

func TestVMWithNothingToBootIsNotReady(t *testing.T) {
	s := startSandbox(t)
	s.freehold("create image installer --file %s --wait", proctest.Tool(s, "installer"))
	for _, firmware := range []string{"bios", "uefi"} {
		s.freehold("create vm a --cdrom installer --firmware %s --memory 512Mi --disk 1Gi --wait", firmware)
		s.awaitPrinted("logs vm a", "booted from CD", 1)
		s.freehold("eject cdrom a --wait")
		s.typeOnce("a", "reboot -f")
		s.awaitPrinted("get vm a -o json", "nothing to boot", 1)

		s.freehold("insert cdrom a --image installer --wait")
		if firmware == "uefi" { // BIOS tries again by itself
			s.freehold("restart vm a --wait")
		}
		s.awaitPrinted("logs vm a", "booted from CD", 2)
		s.awaitReady("a")
		s.freehold("delete vm a --yes --wait")
	}
}

func TestStuckGuestIsNotReady(t *testing.T) {
	s := startSandbox(t)
	bareGRUB := filepath.Join(t.TempDir(), "grub.iso")
	proctest.Run(t, exec.Command("grub-mkrescue", "--fonts=", "--locales=", "--themes=", "-o", bareGRUB))
	s.freehold("create image grub --file %s --wait", bareGRUB)
	s.freehold("create image installer --file %s --wait", proctest.Tool(s, "installer"))
	for _, firmware := range []string{"bios", "uefi"} {
		s.freehold("create vm a --cdrom grub --firmware %s --memory 512Mi --disk 1Gi", firmware)
		s.awaitPrinted("get vm a -o json", "stuck at GRUB's prompt", 1)
		before := s.vm("a").Host
		s.freehold("migrate vm a --mode live --wait")
		after := s.vm("a").Host
		if after == before {
			t.Fatalf("the VM is still on %s", before)
		}
		s.awaitPrinted("get vm a -o json", "host "+after+": the guest is stuck at GRUB's prompt", 1)

		s.freehold("insert cdrom a --image installer --wait")
		s.freehold("restart vm a --wait")
		s.awaitPrinted("logs vm a", "booted from CD", 1)
		s.awaitReady("a")
		s.typeOnce("a", "echo c >/proc/sysrq-trigger")
		s.awaitPrinted("get vm a -o json", "kernel has panicked", 1)
		s.freehold("delete vm a --yes --wait")
	}
}

func TestGuestThatKeepsPanickingIsNotReady(t *testing.T) {
	s := startSandbox(t)
	guest := proctest.Tool(s, "guest")
	s.freehold("create image rootless --file %[1]s/rootfs.qcow2 --kernel %[1]s/vmlinuz --cmdline root=/dev/absent --wait", guest)
	s.freehold("create vm a --image rootless --memory 256Mi --disk 1Gi")
	s.awaitPrinted("get vm a -o json", "panics at every boot", 1)
}
