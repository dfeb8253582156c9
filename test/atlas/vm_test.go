//go:build integration

package atlas

import (
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

const small = "--image sandbox --memory 128Mi --disk 512Mi"

func TestVirtualMachines(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --group pair --wait", small)
	s.freehold("create vm b %s --group pair --wait", small)
	if host := s.vm("a").Host; host == s.vm("b").Host {
		t.Fatalf("both VMs of the group are on %s", host)
	}

	s.run("networks are isolated", func(s sandbox) {
		s.freehold("create vm other %s --network other --wait", small)
		if got := s.get("a", s.meshRequest("b")); !strings.Contains(got, "b") {
			s.Errorf("a reached %q over the mesh, want b", got)
		}
		s.get("other", "/hostname")
		for _, pair := range [][2]string{{"other", "a"}, {"other", "b"}, {"a", "other"}} {
			dial := "/dial?proto=tcp&send=hello&timeout=1s&addr=" + s.vm(pair[1]).MeshIPv4.String() + ":7"
			if reply, ok := s.request(pair[0], dial); ok {
				s.Errorf("%s reached %s over the mesh: %s", pair[0], pair[1], reply)
			}
		}
		for _, name := range []string{"b", "b.vm.freehold.internal"} {
			s.get("a", "/try?url=http://"+name+"/hostname")
		}
		if reply, _ := s.request("a", "/try?url=http://other.vm.freehold.internal./"); !strings.Contains(reply, "no such host") {
			s.Errorf("a looked up a VM of another network: %s", reply)
		}
		s.freehold("delete vm other")
	})

	s.run("management endpoints are closed to guests", sandbox.closeManagementEndpoints)

	// Until it restarts, b lacks its mesh address, like a guest that uses only DHCP.
	s.must(s.command("freehold", "ssh", "b", "busybox ip address del "+s.vm("b").MeshIPv4.String()+"/32 dev eth0").Run())

	s.run("a guest is reached through SSH and its console", func(s sandbox) {
		ssh := s.command("freehold", "ssh", "a", "tee /marker && sync; echo noise >&2; exit 7")
		ssh.Stdin = strings.NewReader("kept\n")
		if out, err := ssh.Output(); string(out) != "kept\n" || ssh.ProcessState.ExitCode() != 7 {
			s.Fatalf("ssh printed %q: %v", out, err)
		}
		s.shell("marker=kept", "echo marker=$(cat /marker)", "a")
		if log := s.freehold("logs vm a"); !strings.Contains(log, "marker=kept") {
			s.Errorf("serial log: %s", log)
		}
	})

	s.run("a VM keeps its address while another machine has the new one", func(s sandbox) {
		s.freehold("create vm changing %s --wait", small)
		old := s.vm("changing").PublicIPv4
		s.freehold("create reserved-address taken")
		taken := strings.TrimSpace(s.freehold("get reserved-address taken -o jsonpath={.spec.address}"))
		s.ip("address add %s/32 dev fhdev%s", taken, s.id())
		s.fails(s.command("freehold", "attach", "address", "changing", "--reserved-address", "taken", "--wait"), "the VM keeps "+old.String())
		s.get("changing", "/hostname")

		s.ip("address delete %s/32 dev fhdev%s", taken, s.id())
		// "freehold wait" would fail while the VM is still stalled.
		s.freehold(`wait vm/changing --for=jsonpath={.status.conditions[?(@.type=="Ready")].status}=True`)
		if got := s.vm("changing").PublicIPv4.String(); got != taken {
			s.Errorf("the VM has %s, want %s", got, taken)
		}
		s.get("changing", "/hostname")
		s.freehold("delete vm changing")
		s.freehold("delete reserved-address taken")
	})

	s.run("a workload survives a link flap", func(s sandbox) {
		w := s.startWorkload("a")
		plug := s.unplug(s.vm("a").Host)
		plug()
		w.Finish(workload.Limits{})
		s.freehold("wait host/h1 host/h2 vm/a vm/b --for=ready")
	})

	s.run("the regional CA is rotated", sandbox.rotateRegionCA)

	s.run("a volume is attached and grows", func(s sandbox) {
		s.freehold("create volume data --size 16Mi --vm a --wait")
		s.guestVolume(http.MethodPut, "a", "data")
		w := s.startWorkload("a", "data")
		s.freehold("resize volume data --size 32Mi --wait")
		wait.Until(s, "the guest sees the new size", func() (string, bool) {
			sizes := s.get("a", "/volumes")
			return sizes, strings.Contains(sizes, `"data": 32`)
		})
		w.Finish(workload.Limits{})
	})

	var snapshot diskState
	s.run("addresses, volumes and snapshots follow a live migration", func(s sandbox) {
		w := s.startWorkload("a", "data")
		snapshot = s.scramble("a", 256)
		s.freehold("create vm-snapshot first --vm a --wait")
		s.scramble("a", 128)
		boot := s.get("a", "/boot-id")
		for range 2 {
			before := s.vm("a")
			s.Log(s.freehold("migrate vm a --wait"))
			if after := s.vm("a"); after.Host == before.Host || after.PublicIPv4 != before.PublicIPv4 || after.MeshIPv4 != before.MeshIPv4 {
				s.Errorf("before the migration: %+v\nafter it: %+v", before, after)
			}
			s.get("b", s.meshRequest("a"))
			s.get("a", "/try?url=http://b.vm.freehold.internal/hostname")
			if s.get("a", "/boot-id") != boot {
				s.Error("the guest rebooted")
			}
			s.onlyVolumes("data")
		}
		w.Finish(workload.Limits{})
	})

	s.run("a snapshot is rolled back, and cloned on another host", func(s sandbox) {
		s.freehold("rollback vm a --snapshot first --yes --wait")
		s.freehold("create vm copy --snapshot first --host-selector %s=%s --wait", atlasv1.LabelHost, s.vm("b").Host)
		s.checkDisks("a", snapshot)
		s.checkDisks("copy", snapshot)
		s.compareIdentities(s.identity("a"), s.identity("copy"), false)
		s.freehold("delete vm copy")
		s.freehold("delete volume copy-data")
		s.freehold("delete vm-snapshot first")
	})

	s.run("a deleted VM is restored from an incremental backup", sandbox.backUpAndRestore)

	s.run("a resize takes effect at the next start", func(s sandbox) {
		boot := s.get("b", "/boot-id")
		s.freehold("resize vm b --memory 160Mi --disk 600Mi --wait")
		if !s.vm("b").RestartRequired {
			s.Error("no restart is required")
		}
		s.freehold("restart vm b --wait")
		if s.get("b", "/boot-id") == boot || s.vm("b").RestartRequired {
			s.Errorf("the guest did not restart: %+v", s.vm("b"))
		}
		s.freehold("stop vm b --wait")
		if reply, ok := s.request("a", "/dial?proto=tcp&timeout=1s&addr="+url.QueryEscape(s.vm("b").MeshIPv4.String()+":7")); ok {
			s.Errorf("the stopped guest replied: %s", reply)
		}
	})

	s.run("a restored server leaves guests running, and adopts them", func(s sandbox) {
		s.restoreAndAdopt()
	})

	s.run("a volume outlives its VM, and moves to a VM on the other host", func(s sandbox) {
		records := s.records("a", "data")
		s.freehold("delete vm a")
		s.freehold("attach volume data --vm b --wait")
		s.checkRecords("b", "data", records)
		s.onlyVolumes("data")
		s.converged("b")
	})

	s.run("bad input is rejected", func(s sandbox) {
		s.fails(s.command("freehold", "create", "vm", "x", "--image", "missing"), "spec.image")
		s.fails(s.command("freehold", "delete", "address-pool", "sandbox"), "use")
		token, err := client.HostTokens(s.client).Create(s.Context(), &atlasv1.HostToken{})
		s.must(err)
		dir, err := os.MkdirTemp("", "metal") // other users must be able to search it
		s.must(err)
		defer os.RemoveAll(dir)
		s.must(os.Chmod(dir, 0o711))
		join := []string{"join", "--server", "http://127.0.0.1:8080", "--token", token.Status.Token}
		s.must(s.command("metald", append(join, "--name", "h3", "--address", "192.0.2.3", "--base-dir", filepath.Join(dir, "h3"))...).Run())
		s.fails(s.command("metald", append(join, "--name", "h4", "--address", "192.0.2.4", "--base-dir", filepath.Join(dir, "h4"))...), "used")
		s.freehold("delete host h3")
	})

	s.run("VMs boot again when the sandbox restarts", func(s sandbox) {
		boot := s.get("b", "/boot-id")
		records := s.records("b", "data")
		s.freehold("delete image sandbox") // a VM does not pin its image
		s.must(s.server.Stop(syscall.SIGTERM))
		s.start()
		if s.get("b", "/boot-id") == boot {
			s.Error("the guest kept running")
		}
		s.checkRecords("b", "data", records)
		s.freehold("delete vm b")
		s.freehold("delete volume data")
		s.onlyVolumes()
		s.converged()
	})
}
