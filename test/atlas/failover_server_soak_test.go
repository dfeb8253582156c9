//go:build integration && soak

//soak:part failover

package atlas

import (
	"encoding/hex"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// trapScript stands in for one of Ceph's programs. A trap is a file that is named after the caller's PID and an action,
// and has the start of a command's arguments. "before" and "after" kill the caller, and "skip" only pretends to succeed.
const trapScript = `#!/bin/sh
arguments="$*"
traps='%[1]s'/$PPID
springs() {
	[ -e "$traps.$1" ] || return
	case $arguments in "$(cat "$traps.$1")"*) ;; *) false ;; esac
}
springs skip && exit
springs before && kill -KILL $PPID && exit 1
springs after || exec '%[2]s' "$@"
'%[2]s' "$@" && kill -KILL $PPID
`

// installTraps returns a directory for PATH that has a trapScript for ceph and for rbd.
func installTraps(t *testing.T) string {
	dir := t.TempDir()
	for _, program := range []string{"ceph", "rbd"} {
		path, err := exec.LookPath(program)
		if err == nil {
			err = os.WriteFile(filepath.Join(dir, program), fmt.Appendf(nil, trapScript, dir, path), 0o755)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// setTrap sets a trap for the server's current process.
func (s site) setTrap(action, command string) (disarm func()) {
	s.Helper()
	return s.setTrapFor(s.server.PID(), action, command)
}

// setMetaldTrap sets a trap for the current metald of a host.
func (s site) setMetaldTrap(host, action, command string) (disarm func()) {
	s.Helper()
	pids := s.pids(host)
	metald := slices.IndexFunc(pids, func(pid int) bool {
		arguments, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		return strings.Contains(string(arguments), "\x00serve\x00")
	})
	return s.setTrapFor(pids[metald], action, command)
}

func (s site) setTrapFor(pid int, action, command string) (disarm func()) {
	s.Helper()
	script, err := exec.LookPath("ceph")
	s.must(err)
	file := filepath.Join(filepath.Dir(script), fmt.Sprint(pid, ".", action))
	s.must(atomicfile.Write(file, []byte(command), 0o600))
	return func() { s.must(os.Remove(file)) }
}

// killServerAt kills the server at a command of Ceph, and starts it again. when is "before" or "after".
func (s site) killServerAt(when, command string) {
	s.Helper()
	defer s.setTrap(when, command)()
	wait.Until(s, "the server dies "+when+" "+command, func() (string, bool) { return "it is running", !s.server.Running() })
	s.startServer()
}

func testServerFaultsDuringFailover(t *testing.T) {
	s := startSite(t, 1, small)

	s.run("the server is killed at each step", func(s site) {
		w, lost := s.startWorkload("a", "data"), s.vm("a").Host
		s.keepWriting()
		died := time.Now()
		thaw := s.freezeHost(lost)
		s.killServerAt("before", "osd blocklist range add")
		s.killServerAt("after", "osd blocklist range add")
		s.killServerAt("after", "auth rm")
		s.killServerAt("after", "lock rm")
		s.killServerAt("before", "auth get-or-create")
		s.killServerAt("after", "auth get-or-create")
		s.killServerWhen("the new host has a copy", func() bool {
			copies, _ := filepath.Glob(filepath.Join(s.baseDir("*"), "vms", s.vm("a").ID))
			return len(copies) > 1
		})
		s.awaitFailover(w, lost, died)
		s.requireOneOwner()

		thaw()
		s.killServerWhen("the host has responded", func() bool { return readyCondition(s.host(lost).Readiness).Reason != "Unreachable" })
		s.killServerAt("before", "osd blocklist range rm")
		s.killServerAt("after", "osd blocklist range rm")
		s.awaitReturn(lost)
		w.Finish(workload.Limits{})
		s.converged("a")
	})

	s.run("nothing starts while the monitor is down, or accepts the fence without applying it", func(s site) {
		disarm := s.setTrap("skip", "osd blocklist range add")
		w, lost := s.startWorkload("a", "data"), s.vm("a").Host
		staysPut := func() error {
			copies, _ := filepath.Glob(filepath.Join(s.baseDir("*"), "vms", s.vm("a").ID))
			fence := s.fence(lost)
			confirmed := fence != nil && fence.Status == meta.ConditionTrue
			if host := s.vm("a").Host; host != lost || len(copies) > 1 || confirmed {
				return fmt.Errorf("it is on %s, with the copies %v and the fence %+v", host, copies, fence)
			}
			return nil
		}
		s.cluster.Kill(cluster.Monitor)
		died := time.Now()
		s.powerOff(lost)
		s.requireFor(longerThanFailover, "the VM stays", staysPut)
		s.awaitExplanation("does not respond")

		s.must(s.cluster.Restart(cluster.Monitor))
		s.awaitExplanation("do not list it as blocked")
		s.requireFor(15*time.Second, "the VM stays", staysPut)

		disarm()
		s.awaitFailover(w, lost, died)
		s.powerOn(lost)
		s.awaitReturn(lost)
		w.Finish(workload.Limits{})
	})
}

func (s site) killServerWhen(what string, happened func() bool) {
	s.Helper()
	wait.Until(s, what, func() (atlasv1.VirtualMachineStatus, bool) { return s.vm("a"), happened() })
	s.server.Kill()
	s.startServer()
}

// Commands for a TPM 2.0 that define three bytes of its memory, and read them.
const (
	tpmOwner, tpmIndex = "40000001", "01500000"
	tpmNoPassword      = "00000009" + "40000009" + "0000000000"

	tpmDefine = "0000012a" + tpmOwner + tpmNoPassword + "0000" + "000e" + tpmIndex + "000b" + "00020002" + "0000" + "0003"
	tpmRead   = "0000014e" + tpmOwner + tpmIndex + tpmNoPassword + "0003" + "0000"
)

// writeTPM stores three bytes in the TPM of the VM a, and returns the response code in hexadecimal.
func (s site) writeTPM(value string) string {
	s.Helper()
	response := s.tpm("a", "00000137"+tpmOwner+tpmIndex+tpmNoPassword+fmt.Sprintf("0003%x0000", value))
	return hex.EncodeToString([]byte(response[6:10]))
}

// tpm sends a command to the TPM of a guest, and returns the response.
func (s site) tpm(vm, command string) string {
	s.Helper()
	request, err := hex.DecodeString(fmt.Sprintf("8002%08x%s", 6+len(command)/2, command))
	s.must(err)
	var escaped strings.Builder
	for _, b := range request {
		fmt.Fprintf(&escaped, `\%03o`, b)
	}
	return s.ssh(vm, "exec 3<>/dev/tpm0; printf '"+escaped.String()+"' | dd obs=4096 >&3; dd bs=4096 count=1 <&3")
}

// vmFile returns a file that the host of a VM keeps beside its disks.
func (s site) vmFile(name, file string) []byte {
	s.Helper()
	status := s.vm(name)
	data, err := os.ReadFile(filepath.Join(s.baseDir(status.Host), "vms", status.ID, file))
	s.must(err)
	return data
}

func testFailoverWithoutAnOSD(t *testing.T) {
	s := startSite(t, 3, small+" --tpm")

	s.run("the TPM confirms no change that Ceph does not have", func(s site) {
		s.freehold("migrate vm a --wait")
		host := s.vm("a").Host
		s.stopMetald(host)()
		s.tpm("a", tpmDefine)
		heal := s.partition(host, s.cephAddress)
		if code := s.writeTPM("old"); code != "00000923" {
			s.Errorf("the TPM answers with %s, want TPM_RC_NV_UNAVAILABLE", code)
		}
		heal()
		s.converged("a")
	})

	s.run("a host and an OSD die together, and the TPM keeps its last change", func(s site) {
		s.freehold("create vm-snapshot first --vm a --wait")
		lost := s.loseHost(func(host string) {
			if code := s.writeTPM("new"); code != "00000000" {
				s.Errorf("the TPM answers with %s", code)
			}
			s.signalHost(host, syscall.SIGSTOP) // at once, so that metald cannot catch up
			s.powerOff(host)
			s.cluster.Kill(cluster.OSD(0))
		})
		if got := s.tpm("a", tpmRead); !strings.Contains(got, "new") {
			s.Errorf("the TPM returns %q", got)
		}
		s.must(s.cluster.Restart())
		s.powerOn(lost)
		s.awaitReturn(lost)
		s.converged("a")
	})

	s.run("a stopped VM follows a running one, and keeps its UEFI variables", func(s site) {
		s.freehold("create image uefi --file %s/disk.qcow2 --firmware uefi --wait", proctest.Tool(s, "guest"))
		others := slices.DeleteFunc(slices.Clone(threeHosts), func(host string) bool { return host == s.vm("a").Host })
		for _, host := range others {
			s.freehold("cordon host %s", host)
		}
		s.freehold("create vm b --image uefi --memory 256Mi --disk 512Mi --storage-pool ceph --failover --wait")
		for _, host := range others {
			s.freehold("uncordon host %s", host)
		}
		// The firmware changes its variables at each boot, so they are compared while the VM is stopped.
		s.get("b", "/hostname")
		s.freehold("stop vm b --wait")
		variables := s.vmFile("b", vm.FirmwareVarsFile)
		lost := s.loseHost(s.powerOff)
		wait.Until(s, "the stopped VM has moved", func() (atlasv1.VirtualMachineStatus, bool) {
			b := s.vm("b")
			return b, b.Host != lost && !b.Failover.Pending && b.State == atlasv1.StateStopped
		})
		if !slices.Equal(s.vmFile("b", vm.FirmwareVarsFile), variables) {
			s.Error("the variables have changed")
		}
		s.freehold("start vm b --wait")
		s.get("b", "/hostname")
		s.powerOn(lost)
		s.awaitReturn(lost)
		s.converged("a", "b")
	})
}
