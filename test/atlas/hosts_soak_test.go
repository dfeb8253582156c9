//go:build integration && soak

//soak:part host-faults

package atlas

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// crash kills the server, and waits until its metalds have exited. The VMs keep running.
func (s sandbox) crash() {
	s.Helper()
	s.server.Kill()
	for _, host := range hosts {
		s.awaitMetaldExit(host)
	}
}

func (s sandbox) awaitMetaldExit(host string) {
	s.Helper()
	wait.Until(s, "metald of "+host+" exits", func() (string, bool) {
		pids, _ := exec.CommandContext(s.Context(), "ip", "netns", "pids", s.namespace(host)).Output()
		for pid := range strings.FieldsSeq(string(pids)) {
			if command, _ := os.ReadFile("/proc/" + pid + "/cmdline"); strings.Contains(string(command), "\x00serve\x00") {
				return pid, false
			}
		}
		return "", true
	})
}

// nftOn runs an nftables script on a host, and returns its output.
func (s sandbox) nftOn(host, script string) string {
	s.Helper()
	return proctest.Run(s, exec.Command("nsenter", "--net=/run/netns/"+s.namespace(host), "nft", script))
}

// metaldIn prepares a command of metald in a network namespace.
func (s sandbox) metaldIn(namespace string, args ...string) *exec.Cmd {
	metald := s.command("metald", args...)
	cmd := exec.Command("nsenter", append([]string{"--net=/run/netns/" + namespace, metald.Path}, metald.Args[1:]...)...)
	cmd.Env = metald.Env
	return cmd
}

// serveH2 runs the metald of h2 without the sandbox, which would make it join.
func (s sandbox) serveH2() *proctest.Process {
	s.Helper()
	cmd := s.metaldIn(s.namespace("h2"), "serve", "--base-dir", s.baseDir("h2"), "--name-prefix", s.prefix("h2"), "--vm-uid-base", "202000", "--allow-emulation")
	p := s.owner.Start(s, cmd)
	p.ReadyLine()
	return p
}

// copyDatabase replaces the database in the directory to with a copy of the one in from.
func (s sandbox) copyDatabase(from, to string) {
	s.Helper()
	proctest.Run(s, exec.Command("sh", "-c", `rm -f "$2"/freehold.db* && cp -p "$1"/freehold.db* "$2"`, "sh", from, to))
}

func (s sandbox) awaitDifference(host, text string) {
	s.Helper()
	wait.Until(s, fmt.Sprintf("the difference of %s mentions %q", host, text), func() (string, bool) {
		list := s.freehold("get differences")
		return list, strings.Contains(list, "host-"+host) && strings.Contains(list, text)
	})
}

func (s sandbox) awaitUnknownVM(host, id string) {
	s.Helper()
	wait.Until(s, fmt.Sprintf("%s has the unknown VM %s", host, id), func() (string, bool) {
		h, err := client.Hosts(s.client).Get(s.Context(), host)
		if err != nil {
			return err.Error(), false
		}
		unknown := fmt.Sprint(h.Status.UnknownVMs)
		return unknown, strings.Contains(unknown, id)
	})
}

func TestHostsOutliveTheirDatabase(t *testing.T) {
	s := newSandbox(t, t.TempDir())
	data, backup := filepath.Join(s.dir, "data"), t.TempDir()
	s.startHosts(1)
	s.freehold("create vm a %s --wait", small)
	s.crash()
	s.copyDatabase(data, backup)
	s.startHosts(2)
	s.freehold("create vm b %s --host-selector %s=h2 --wait", small, atlasv1.LabelHost)
	a, b := s.vm("a"), s.vm("b")
	s.get("a", s.meshRequest("b"))

	// These need no server.
	fetch := func(s sandbox, vm atlasv1.VirtualMachineStatus, path string) string {
		s.Helper()
		c := &http.Client{Timeout: time.Minute, Transport: &http.Transport{DisableKeepAlives: true}}
		return string(apitest.Client{T: s.T, URL: "http://" + vm.PublicIPv4.String(), HTTP: c}.Do(http.MethodGet, path, nil).Want(http.StatusOK).Body)
	}
	boots := fetch(s, a, "/boot-id") + fetch(s, b, "/boot-id")
	undisturbed := func(s sandbox) {
		s.Helper()
		for _, pair := range [][2]atlasv1.VirtualMachineStatus{{a, b}, {b, a}} {
			if got := fetch(s, pair[0], "/try?url=http://"+pair[1].MeshIPv4.String()+"/hostname"); !strings.HasPrefix(got, "200 OK") {
				s.Errorf("%s does not reach %s over the mesh: %s", pair[0].ID, pair[1].ID, got)
			}
		}
		if fetch(s, a, "/boot-id")+fetch(s, b, "/boot-id") != boots {
			s.Error("a guest rebooted")
		}
	}
	neverReady := func(context.Context) (bool, error) { return false, nil }
	w := workload.Start(s, workload.HTTP{URL: "http://" + b.PublicIPv4.String()}, neverReady)

	s.run("a copy from before h2 joined", func(s sandbox) {
		s.crash()
		s.copyDatabase(backup, data)
		h2 := s.serveH2()
		s.startHosts(1)
		s.awaitDifference("h2", "it has 1 VM")
		s.freehold("create reserved-address next")
		if got := s.freehold("get reserved-address next"); strings.Contains(got, b.PublicIPv4.String()) {
			s.Errorf("the address of b was handed out: %s", got)
		}
		undisturbed(s)
		s.freehold("accept host-h2 --yes")
		s.awaitUnknownVM("h2", b.ID)
		s.freehold("wait host/h2 --for=ready")
		undisturbed(s)
		s.must(h2.Stop(syscall.SIGTERM))
	})

	s.run("a new server", func(s sandbox) {
		s.crash()
		entries, err := os.ReadDir(data)
		s.must(err)
		for _, e := range entries {
			if e.Name() != "hosts" {
				s.must(os.RemoveAll(filepath.Join(data, e.Name())))
			}
		}
		s.startHosts(1)
		s.awaitDifference("h2", "has not joined this server")
		s.awaitUnknownVM("h1", a.ID)
		undisturbed(s)
		s.crash()
		s.startHosts(2)
		s.awaitUnknownVM("h2", b.ID)
		undisturbed(s)
	})
	w.Finish(workload.Limits{Interruption: 10 * time.Second})
}

func TestFaultsOfAVMsNetworkAreReported(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --wait", small)
	s.get("a", "/hostname")
	vm := s.vm("a")

	s.run("a cold migration finds its address taken", func(s sandbox) {
		s.ip("address add %s/32 dev fhdev%s", vm.PublicIPv4, s.id())
		s.fails(s.command("freehold", "migrate", "vm", "a", "--mode", "cold", "--wait"), "is in use by")
		s.waitVMNotReady("a", "the VM keeps the address")
		s.ip("address delete %s/32 dev fhdev%s", vm.PublicIPv4, s.id())
		s.get("a", "/hostname")
		s.freehold("wait vm/a --for=ready")
	})

	s.run("the tap device is deleted", func(s sandbox) {
		s.ip("-n fh-%s1 link delete tap0", s.prefix(vm.Host))
		s.waitVMNotReady("a", "restart the virtual machine")
		s.freehold("restart vm a")
		s.get("a", "/hostname")
		s.freehold("wait vm/a --for=ready")
	})

	s.run("another machine takes the address", func(s sandbox) {
		boot := s.get("a", "/boot-id")
		s.ip("address add %s/32 dev fhdev%s", vm.PublicIPv4, s.id())
		s.waitVMNotReady("a", vm.PublicIPv4.String()+" is in use by the machine with the MAC address")
		s.freehold("pause vm a")
		wait.Until(s, "the VM is paused", func() (any, bool) { return s.vm("a"), s.vm("a").State == atlasv1.StatePaused })
		s.waitVMNotReady("a", "the VM keeps the address")
		s.freehold("start vm a")
		s.ip("address delete %s/32 dev fhdev%s", vm.PublicIPv4, s.id())
		s.freehold("wait vm/a --for=ready")
		if s.get("a", "/boot-id") != boot || s.vm("a").PublicIPv4 != vm.PublicIPv4 {
			s.Error("the VM rebooted or got another address")
		}
	})
}
