package talosim_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http/httptest"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	cx509 "github.com/siderolabs/crypto/x509"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc/codes"
	coreclient "k8s.io/client-go/kubernetes/typed/core/v1"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func clientTLS(t *testing.T, te *tenant, pem *cx509.PEMEncodedCertificateAndKey) *tls.Config {
	t.Helper()
	cert, err := tls.X509KeyPair(pem.Crt, pem.Key)
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(te.input.Options.SecretsBundle.Certs.OS.Crt)
	return &tls.Config{RootCAs: pool, Certificates: []tls.Certificate{cert}}
}

func dialTalos(addr netip.Addr) (net.Conn, error) {
	return net.DialTimeout("tcp", fmt.Sprintf("%s:%d", addr, talosim.TalosPort), wait.Timeout)
}

func readyz(t *testing.T, cs *coreclient.CoreV1Client) error {
	return cs.RESTClient().Get().AbsPath("/readyz").Do(timeoutCtx(t)).Error()
}

func TestNetworkRefuseFault(t *testing.T) {
	sim := newSim(t, "")
	m := addMachines(t, sim, 1)[0]
	c := dialInsecure(t, m.Address())
	waitStage(t, c, runtime.MachineStageMaintenance, true)
	if err := m.Inject(talosim.Fault{Kind: talosim.NetworkRefuse}); err != nil {
		t.Fatal(err)
	}
	if _, err := dialTalos(m.Address()); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("dial: %v, want ECONNREFUSED", err)
	}
	if _, err := stage(t, c); client.StatusCode(err) != codes.Unavailable {
		t.Errorf("call: %v, want Unavailable", err)
	}
	if err := m.Clear(""); err != nil {
		t.Fatal(err)
	}
	waitStage(t, c, runtime.MachineStageMaintenance, true)
}

func TestNetworkHangFault(t *testing.T) {
	sim := newSim(t, "")
	m := addMachines(t, sim, 1)[0]
	c := dialInsecure(t, m.Address())
	waitStage(t, c, runtime.MachineStageMaintenance, true)
	if err := m.Inject(talosim.Fault{Kind: talosim.NetworkHang}); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if _, err := c.Disks(ctx); client.StatusCode(err) != codes.DeadlineExceeded {
		t.Errorf("call: %v, want DeadlineExceeded", err)
	}
	if err := m.Clear(talosim.NetworkHang); err != nil {
		t.Fatal(err)
	}
	waitStage(t, c, runtime.MachineStageMaintenance, true)
}

func TestQuorumLossAndRecovery(t *testing.T) {
	sim := newSim(t, "")
	machines := addMachines(t, sim, 3)
	te := createCluster(t, machines, 3)
	c := te.dial(t, machines[0].Address())
	kc, err := c.Kubeconfig(timeoutCtx(t))
	if err != nil {
		t.Fatal(err)
	}
	cs := coreClient(t, kc)
	wait.NoError(t, "readyz", func() error { return readyz(t, cs) })
	machines[1].Inject(talosim.Fault{Kind: talosim.NetworkRefuse})
	if err := readyz(t, cs); err != nil {
		t.Errorf("readyz with two of three members: %v", err)
	}
	machines[2].PowerOff()
	wait.NoError(t, "readyz fails without quorum", func() error {
		if readyz(t, cs) == nil {
			return errors.New("still ready")
		}
		return nil
	})
	if _, err := c.EtcdMemberList(timeoutCtx(t), &machineapi.EtcdMemberListRequest{}); err == nil {
		t.Error("EtcdMemberList succeeded without quorum")
	}
	waitStage(t, c, runtime.MachineStageRunning, false)
	machines[1].Clear("")
	machines[2].PowerOn()
	wait.NoError(t, "readyz with quorum", func() error { return readyz(t, cs) })
	r, err := c.EtcdMemberList(timeoutCtx(t), &machineapi.EtcdMemberListRequest{})
	if err != nil || len(r.Messages[0].Members) != 3 {
		t.Errorf("members: %v, %v", r, err)
	}
	waitStage(t, c, runtime.MachineStageRunning, true)
}

func TestLastMemberCannotLeaveEtcd(t *testing.T) {
	m, te, c, _ := singleNodeCluster(t)
	if err := c.EtcdLeaveCluster(timeoutCtx(t), &machineapi.EtcdLeaveClusterRequest{}); err == nil || !strings.Contains(err.Error(), "not enough started members") {
		t.Errorf("leave: %v", err)
	}
	boots := m.State().Boots
	if err := c.Reset(timeoutCtx(t), true, true); err != nil {
		t.Fatal(err)
	}
	// The failed reset reboots the machine. Until then it can still report that it is running.
	waitBoots(t, m, boots+1)
	waitStage(t, te.dial(t, m.Address()), runtime.MachineStageRunning, true)
	if m.State().Resets != 0 {
		t.Error("the graceful reset of the last member wiped it")
	}
	// An ungraceful reset also wipes the cluster's data, so the same config can be bootstrapped
	// again.
	data := m.Config()
	wait.NoError(t, "reset", func() error { return c.Reset(timeoutCtx(t), false, true) })
	applyMaintenance(t, m, data)
	wait.NoError(t, "bootstrap", func() error { return c.Bootstrap(timeoutCtx(t), bootstrapRequest()) })
	waitStage(t, c, runtime.MachineStageRunning, true)
}

func TestCrashLoopFault(t *testing.T) {
	m, _, c, _ := singleNodeCluster(t)
	boots := m.State().Boots
	m.Inject(talosim.Fault{Kind: talosim.CrashLoop})
	wait.NoError(t, "three more boots", func() error {
		if n := m.State().Boots; n < boots+3 {
			return fmt.Errorf("%d boots", n)
		}
		return nil
	})
	m.Clear(talosim.CrashLoop)
	waitStage(t, c, runtime.MachineStageRunning, true)
}

func TestSlowBootFault(t *testing.T) {
	m, _, c, _ := singleNodeCluster(t)
	m.Inject(talosim.Fault{Kind: talosim.SlowBoot, Delay: time.Hour})
	boot := m.State().BootID
	m.PowerCycle()
	wait.NoError(t, "a new boot", func() error {
		if id := m.State().BootID; id == boot || id == "" {
			return errors.New("boot ID unchanged")
		}
		return nil
	})
	if _, err := dialTalos(m.Address()); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("dial while booting: %v, want ECONNREFUSED", err)
	}
	m.Clear("")
	m.PowerCycle()
	waitStage(t, c, runtime.MachineStageRunning, true)
}

func TestReplaceCorruptEtcdMember(t *testing.T) {
	sim := newSim(t, "")
	machines := addMachines(t, sim, 3)
	te := createCluster(t, machines, 3)
	c := te.dial(t, machines[0].Address())
	machines[2].Inject(talosim.Fault{Kind: talosim.CorruptEtcd})
	broken := te.dial(t, machines[2].Address())
	wait.NoError(t, "etcd fails", func() error {
		r, err := broken.ServiceInfo(timeoutCtx(t), "etcd")
		if err != nil {
			return err
		}
		if s := r[0].Service.State; s != "Failed" {
			return fmt.Errorf("etcd is %s", s)
		}
		return nil
	})
	waitStage(t, broken, runtime.MachineStageRunning, false)
	var id uint64
	fmt.Sscanf(machines[2].State().EtcdMember, "%x", &id)
	if err := c.EtcdRemoveMemberByID(timeoutCtx(t), &machineapi.EtcdRemoveMemberByIDRequest{MemberId: id}); err != nil {
		t.Fatal(err)
	}
	machines[2].Clear("")
	data := machines[2].Config()
	if err := broken.Reset(timeoutCtx(t), false, true); err != nil {
		t.Fatal(err)
	}
	applyMaintenance(t, machines[2], data)
	waitStage(t, broken, runtime.MachineStageRunning, true)
}

func TestWrongClockFault(t *testing.T) {
	m, _, c, _ := singleNodeCluster(t)
	m.Inject(talosim.Fault{Kind: talosim.WrongClock, Delay: time.Hour})
	waitStage(t, c, runtime.MachineStageRunning, false)
	m.Clear("")
	waitStage(t, c, runtime.MachineStageRunning, true)
}

func TestControlAPI(t *testing.T) {
	sim := newSim(t, "")
	m := addMachines(t, sim, 1)[0]
	server := httptest.NewServer(sim.Control())
	defer server.Close()
	do := func(method, path, body string, want int) string {
		t.Helper()
		return string(apitest.Client{T: t, URL: server.URL}.Do(method, path, body).Want(want).Body)
	}
	at := "/machines/" + m.Address().String()
	do("POST", at+"/faults", `{"kind":"network-refuse"}`, 200)
	if _, err := dialTalos(m.Address()); err == nil {
		t.Error("dial succeeded despite the network fault")
	}
	do("POST", at+"/faults", `{"kind":"earthquake"}`, 400)
	do("POST", at+"/faults", `{"kind":"slow-boot","color":"red"}`, 400)
	do("DELETE", at+"/faults", "", 200)
	waitStage(t, dialInsecure(t, m.Address()), runtime.MachineStageMaintenance, true)
	if out := do("GET", "/machines", "", 200); !strings.Contains(out, `"stage":"maintenance"`) {
		t.Errorf("list: %s", out)
	}
	do("POST", at+"/power/off", "", 200)
	wait.NoError(t, "off", func() error {
		if s := m.State().Stage; s != "off" {
			return errors.New(s)
		}
		return nil
	})
	do("POST", at+"/power/on", "", 200)
	waitStage(t, dialInsecure(t, m.Address()), runtime.MachineStageMaintenance, true)
	if out := do("POST", "/machines", `{"count":2}`, 201); strings.Count(out, `"address"`) != 2 {
		t.Errorf("added: %s", out)
	}
	do("POST", "/machines", fmt.Sprintf(`{"address":%q}`, m.Address()), 409)
	do("POST", "/machines", `{"address":"10.0.0.1"}`, 400)
	do("DELETE", at, "", 204)
	do("GET", at, "", 404)
}

func TestCloseEndsHungConnections(t *testing.T) {
	sim := newSim(t, "")
	m := addMachines(t, sim, 1)[0]
	waitStage(t, dialInsecure(t, m.Address()), runtime.MachineStageMaintenance, true)
	m.Inject(talosim.Fault{Kind: talosim.NetworkHang})
	conn, err := dialTalos(m.Address())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := conn.Write([]byte{22, 3, 1}); err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- sim.Close() }()
	wait.Receive(t, "Close returns despite a hung connection", done)
}
