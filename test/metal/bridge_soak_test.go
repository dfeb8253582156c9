//go:build integration && soak

//soak:part hardware

package metal

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/dnsmasq"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func lanNIC(index int) metalv1.BridgedNIC {
	return metalv1.BridgedNIC{Index: index, Bridge: "lan", MAC: fmt.Sprintf("52:54:00:aa:00:%02x", index)}
}

// sh runs a script in the namespace.
func (s *namespace) sh(t testing.TB, script string) string {
	t.Helper()
	var out []byte
	err := s.in(func() (err error) {
		out, err = exec.Command("sh", "-ec", script).CombinedOutput()
		return err
	})
	if err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// serveDHCP also sends router advertisements. It returns the path of the lease file.
func (r *region) serveDHCP() string {
	cmd, leases := dnsmasq.Command(r.t, "br0", "192.0.2.240,192.0.2.249", "2001:db8:1::,ra-only")
	r.outside.newOwner(r.t).Start(r.t, cmd)
	return leases
}

// bridgeUplink moves the host's uplink into the bridge lan.
func (h *host) bridgeUplink() {
	h.sh(h.t, fmt.Sprintf(`ip link add lan up type bridge; ip address flush eth0; ip link set eth0 master lan
		ip address add %s/24 dev lan; ip route add default via %s`, h.address, outside4))
}

// lanAddresses waits until n interfaces have an IPv4 and an IPv6 address, and returns those.
func (h *host) lanAddresses(id string, n int) (all []string) {
	h.t.Helper()
	wait.Within(h.t, stockBootTimeout, "the guest's addresses are observed", func() (string, bool) {
		observed := h.must(h.atlas().GetVM(h.t.Context(), id)).Observed
		all = nil
		for _, i := range observed.Interfaces {
			if len(i.Addresses) >= 2 && i.Addresses[0].Is4() {
				all = append(all, i.Addresses[0].String(), "["+i.Addresses[1].String()+"]")
			}
		}
		return toJSON(observed), len(all) == 2*n
	})
	return all
}

func TestBridgedGuest(t *testing.T) {
	p := newPair(t)
	p.serveDHCP()
	p.a.bridgeUplink()
	spec := p.a.spec("")
	spec.CPUMillicores = 2000
	spec.Devices = metalv1.Devices{RoutedNIC: metalv1.NICNone, BridgedNICs: []metalv1.BridgedNIC{lanNIC(0), lanNIC(7)}}
	p.a.create(migratingVM, spec)
	p.a.waitConverged(migratingVM)
	addresses := p.a.lanAddresses(migratingVM, 2)
	for _, address := range addresses {
		p.page(address, "/hostname")
	}
	p.address = addresses[0]
	stopEcho := p.startEcho()

	t.Log("The bridge is replaced, and metald is killed.")
	p.a.sh(t, "ip link del lan")
	p.a.until(migratingVM, "reports the bridge", func(v *metalv1.VM) bool { return strings.Contains(toJSON(v.Observed.Error), "no bridge lan") })
	p.a.kill()
	p.a.bridgeUplink()
	p.a.start()
	p.a.waitConverged(migratingVM)
	stopEcho()

	t.Log("A migration keeps an interface whose removal awaits a restart.")
	stopEcho = p.startEcho()
	spec.Devices.BridgedNICs = spec.Devices.BridgedNICs[1:]
	p.a.must(p.a.atlas().SetDevices(t.Context(), migratingVM, metalv1.DeviceUpdate{Devices: spec.Devices}))
	if m := p.b.migrate("refused", from(p.a, metalv1.MigrationLive), metalv1.MigrationFailed); !strings.Contains(m.Error.Message, "no bridge lan") || len(m.Transfers) > 0 {
		t.Errorf("migration to a host without the bridge: %s", toJSON(m))
	}
	p.b.bridgeUplink()
	p.b.migrate("moved", from(p.a, metalv1.MigrationLive), metalv1.MigrationReady)
	p.b.finish("moved")
	t.Log("longest interruption:", stopEcho())
	if got := p.b.lanAddresses(migratingVM, 2); !slices.Equal(got, addresses) {
		t.Errorf("addresses = %v, want %v", got, addresses)
	}
	p.b.must(p.b.atlas().RestartVM(t.Context(), migratingVM))
	p.checkOwner(p.b)
	p.page(p.b.lanAddresses(migratingVM, 1)[0], "/hostname")
	if ports := p.b.sh(t, "ip -brief link show type tun"); strings.Count(ports, "\n") != 1 {
		t.Errorf("ports after the restart:\n%s", ports)
	}

	p.b.sh(t, "ip link del lan")
	p.b.setPower(migratingVM, metalv1.PowerStopped)
	if got := p.b.waitConverged(migratingVM).Observed.Interfaces; len(got) > 0 {
		t.Errorf("a stopped VM has %v", got)
	}
}

func TestNetworkLostDuringMemoryTransfer(t *testing.T) {
	p := newPair(t)
	p.serveDHCP()
	p.a.bridgeUplink()
	spec := p.a.spec("")
	spec.Devices.BridgedNICs = []metalv1.BridgedNIC{lanNIC(0)}
	spec.Devices.RoutedNIC = metalv1.NICNone
	p.a.create(migratingVM, spec)
	p.a.waitConverged(migratingVM)
	p.address = p.a.lanAddresses(migratingVM, 1)[0]
	stopEcho := p.startEcho()
	request := from(p.a, metalv1.MigrationLive)
	request.ThroughputMiBps = 8
	for i, c := range []struct{ damage, want string }{
		{"ip link del lan", "no bridge lan"},
		{"ip link del $(ip -brief link show master lan | cut -d' ' -f1)", "tap device"},
	} {
		id := fmt.Sprint("m", i)
		p.b.sh(t, "ip link add lan up type bridge")
		p.b.call(http.StatusAccepted, http.MethodPut, migrationPath(id), request)
		p.b.awaitMemoryCopy(id)
		p.b.sh(t, c.damage)
		if m := p.b.waitMigration(id, metalv1.MigrationFailed); !strings.Contains(m.Error.Message, c.want) {
			t.Errorf("after %q: %s", c.damage, toJSON(m))
		}
		p.page(p.address, "/hostname")
	}
	t.Log("longest interruption:", stopEcho())
	p.checkOwner(p.a)
}

// TestBridgedE1000 boots iPXE, which has the driver, and sends nothing once it has its leases.
func TestBridgedE1000(t *testing.T) {
	p := newPair(t)
	leaseFile := p.serveDHCP()
	p.a.bridgeUplink()
	p.b.bridgeUplink()
	kernel, err := os.ReadFile(proctest.Tool(t, "ipxe-kernel"))
	pathtest.Must(t, err)
	l := p.outside.listen(t, outside4+":0")
	serve(t, l, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Write(kernel) }))
	nic := lanNIC(0)
	nic.Model = metalv1.NICE1000
	spec := p.a.spec("")
	spec.CPUMillicores = 2000
	spec.Devices = metalv1.Devices{RoutedNIC: metalv1.NICE1000, BridgedNICs: []metalv1.BridgedNIC{nic}}
	spec.Image.Kernel = &metalv1.ImageSource{URL: "http://" + l.Addr().String(), SHA256: fmt.Sprintf("%x", sha256.Sum256(kernel))}
	spec.Image.Initrd = nil
	spec.Image.Cmdline = "; ifconf -c dhcp net0 && ifconf -c dhcp net1 ; sleep 3600"
	p.a.create(migratingVM, spec)
	wait.Until(t, "the guest has a lease", func() (string, bool) {
		leases, _ := os.ReadFile(leaseFile)
		return string(leases), strings.Contains(string(leases), nic.MAC)
	})
	learned := func(port string) {
		t.Helper()
		wait.Until(t, "the switch has the guest on "+port, func() (string, bool) {
			table := p.outside.sh(t, "bridge fdb show dynamic")
			return table, strings.Contains(table, nic.MAC+" dev "+port)
		})
	}

	// A rollback resumes the guest in the same way.
	p.a.setPower(migratingVM, metalv1.PowerPaused)
	p.a.waitConverged(migratingVM)
	p.outside.sh(t, "bridge fdb replace "+nic.MAC+" dev up2 master dynamic")
	p.a.setPower(migratingVM, metalv1.PowerRunning)
	learned("up1")

	p.b.migrate("m", from(p.a, metalv1.MigrationLive), metalv1.MigrationReady)
	learned("up2")
	p.b.finish("m")
	p.checkOwner(p.b)
}

// TestBridgedDebian boots Debian with only a bridged interface, and then with two more.
func TestBridgedDebian(t *testing.T) {
	bin := t.TempDir()
	build := exec.Command("go", "test", "-ldflags=-s", "-vet=off", "-tags=integration,soak", "-c", "-o", filepath.Join(bin, "test"), "../../internal/metal/network/linux")
	build.Env = append(build.Environ(), "CGO_ENABLED=0")
	proctest.Run(t, build)
	r := newRegion(t)
	r.images = newImageServer(t, r.outside, proctest.Tool(t, "debian-guest"))
	r.serveDHCP()
	h := r.newHost()
	h.bridgeUplink()
	v := &cloudInitVM{host: h, id: "nas", key: newLoginKey(t)}
	spec := h.spec("")
	spec.MemoryMiB, spec.DiskMiB = 768, 2048
	spec.SSHKeys, spec.UserData = []string{v.key.line}, stockUserData
	spec.Devices = metalv1.Devices{RoutedNIC: metalv1.NICNone, BridgedNICs: []metalv1.BridgedNIC{lanNIC(1)}}
	h.create(v.id, spec)
	h.waitConverged(v.id)
	v.public = h.lanAddresses(v.id, 1)[0]
	v.waitBooted()
	checkRoutes := func(device string) {
		t.Helper()
		if routes := v.run("ip route get 203.0.113.1; ip route get 2001:db8:9::1"); strings.Count(routes, " dev "+device) != 2 {
			t.Errorf("want the default routes on %s:\n%s", device, routes)
		}
	}
	checkRoutes("lan1")

	t.Log("The guest's kernel can filter VLANs even if this machine's cannot.")
	l := r.outside.listen(t, outside4+":0")
	serve(t, l, http.FileServer(http.Dir(bin)))
	v.run("curl -fsS -o /test http://" + l.Addr().String() + "/test; chmod +x /test")
	v.run("(/test -test.v -test.run TestVLANs || true; mv /log /result) >/log 2>&1 &")
	if result := v.run("cat /result"); strings.Count(result, "--- PASS: TestVLANs") != 2 {
		t.Error(result)
	}

	t.Log("cloud-init configures interfaces that are added after the first boot.")
	h.must(h.atlas().SetDevices(t.Context(), v.id, metalv1.DeviceUpdate{Devices: metalv1.Devices{BridgedNICs: []metalv1.BridgedNIC{lanNIC(0), lanNIC(1)}}}))
	h.must(h.atlas().RestartVM(t.Context(), v.id))
	h.lanAddresses(v.id, 2)
	v.waitBooted()
	checkRoutes("eth0")
}
