package talosim_test

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clusterapi "github.com/siderolabs/talos/pkg/machinery/api/cluster"
	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc/codes"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

func bootID(t *testing.T, c *client.Client) (string, error) {
	r, err := c.Read(timeoutCtx(t), "/proc/sys/kernel/random/boot_id")
	if err != nil {
		return "", err
	}
	defer r.Close()
	data, err := io.ReadAll(r)
	return strings.TrimSpace(string(data)), err
}

func TestReboot(t *testing.T) {
	m, _, c, _ := singleNodeCluster(t)
	before, err := bootID(t, c)
	if err != nil || before != m.State().BootID {
		t.Fatalf("boot ID = %q, %v; want %q", before, err, m.State().BootID)
	}
	seen := eventsOf(t, c, func() string {
		r, err := c.MachineClient.Reboot(timeoutCtx(t), &machineapi.RebootRequest{})
		if err != nil {
			t.Fatal(err)
		}
		return r.Messages[0].ActorId
	})
	if got := seen; got != "reboot START, REBOOTING, reboot STOP" {
		t.Errorf("reboot events: %s", got)
	}
	wait.NoError(t, "a new boot id", func() error {
		after, err := bootID(t, c)
		if err == nil && after == before {
			err = errors.New("boot ID unchanged")
		}
		return err
	})
	waitStage(t, c, runtime.MachineStageRunning, true)
}

// eventsOf runs do and returns the sequence and stage events that it causes until the API closes.
func eventsOf(t *testing.T, c *client.Client, do func() (actor string)) string {
	t.Helper()
	stream, err := c.MachineClient.Events(timeoutCtx(t), &machineapi.EventsRequest{TailEvents: -1})
	if err != nil {
		t.Fatal(err)
	}
	if hello, err := stream.Recv(); err != nil || hello.Id != "" {
		t.Fatalf("first message %v, %v; want an empty one", hello, err)
	}
	actor := do()
	var seen []string
	for {
		ev, err := stream.Recv()
		if err != nil {
			return strings.Join(seen, ", ")
		}
		if ev.ActorId != actor {
			continue
		}
		e, err := client.UnmarshalEvent(ev)
		if err != nil {
			t.Fatal(err)
		}
		switch p := e.Payload.(type) {
		case *machineapi.SequenceEvent:
			seen = append(seen, fmt.Sprintf("%s %s", p.Sequence, p.Action))
		case *machineapi.MachineStatusEvent:
			seen = append(seen, p.Stage.String())
		}
	}
}

func TestLogs(t *testing.T) {
	_, _, c, _ := singleNodeCluster(t)
	read := func(id string, tail int32) (string, error) {
		stream, err := c.Logs(timeoutCtx(t), constants.SystemContainerdNamespace, common.ContainerDriver_CONTAINERD, id, false, tail)
		if err != nil {
			return "", err
		}
		r, err := client.ReadStream(stream)
		if err != nil {
			return "", err
		}
		data, err := io.ReadAll(r)
		return string(data), err
	}
	all, err := read("machined", -1)
	if err != nil || !strings.Contains(all, "service[apid](Running)") {
		t.Errorf("machined's log: %v\n%s", err, all)
	}
	if two, err := read("machined", 2); err != nil || strings.Count(two, "\n") != 2 {
		t.Errorf("two lines of machined's log: %v\n%s", err, two)
	}
	if _, err := read("nothing", -1); client.StatusCode(err) != codes.NotFound {
		t.Errorf("log of an unknown service: %v, want NotFound", err)
	}
	for _, id := range []string{"apid", "etcd", "kubelet", "trustd", "containerd"} {
		if out, err := read(id, -1); err != nil || out == "" {
			t.Errorf("log of %s: %q, %v", id, out, err)
		}
	}
}

func TestShutdownStaysOffUntilPoweredOn(t *testing.T) {
	m, _, c, _ := singleNodeCluster(t)
	if err := c.Shutdown(timeoutCtx(t)); err != nil {
		t.Fatal(err)
	}
	wait.NoError(t, "off", func() error {
		if s := m.State().Stage; s != "off" {
			return errors.New(s)
		}
		return nil
	})
	m.PowerOn()
	waitStage(t, c, runtime.MachineStageRunning, true)
}

func TestStatePersistsAcrossRestart(t *testing.T) {
	dir := t.TempDir()
	sim := newSim(t, dir)
	machines := addMachines(t, sim, 3)
	te := createCluster(t, machines[:2], 1)
	before := machines[0].State()
	addr, worker, spare := machines[0].Address(), machines[1].Address(), machines[2].Address()
	uid := nodeUID(t, te, addr, before.Hostname)
	if err := sim.Close(); err != nil {
		t.Fatal(err)
	}
	err := filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		if info, err := d.Info(); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v, %v", path, info.Mode(), err)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	sim = newSim(t, dir)
	if n := len(sim.Machines()); n != 3 {
		t.Fatalf("restored %d machines, want 3", n)
	}
	waitStage(t, te.dial(t, addr), runtime.MachineStageRunning, true)
	waitStage(t, te.dial(t, worker), runtime.MachineStageRunning, true)
	waitStage(t, dialInsecure(t, spare), runtime.MachineStageMaintenance, true)
	after := sim.Machine(addr).State()
	if after.EtcdMember != before.EtcdMember || after.BootID == before.BootID || after.Hostname != before.Hostname || after.Applies != before.Applies {
		t.Errorf("before %+v\nafter %+v", before, after)
	}
	if got := nodeUID(t, te, addr, before.Hostname); got != uid {
		t.Errorf("Node was recreated: UID %s, want %s", got, uid)
	}
	if _, err := sim.Add(talosim.MachineSpec{Address: addr}); !errors.Is(err, talosim.ErrExists) {
		t.Errorf("duplicate Add: %v, want ErrExists", err)
	}
}

func TestClusterHealthCheck(t *testing.T) {
	sim := newSim(t, "")
	machines := addMachines(t, sim, 2)
	te := createCluster(t, machines, 1)
	c := te.dial(t, machines[0].Address())
	check := func(limit time.Duration, nodes ...string) (string, error) {
		stream, err := c.ClusterHealthCheck(t.Context(), limit, &clusterapi.ClusterInfo{ControlPlaneNodes: nodes})
		if err != nil {
			return "", err
		}
		var out strings.Builder
		for {
			p, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return out.String(), nil
			}
			if err != nil {
				return out.String(), err
			}
			fmt.Fprintln(&out, p.Message)
		}
	}
	if out, err := check(wait.Timeout); err != nil || !strings.Contains(out, "waiting for all k8s nodes to report ready: OK") {
		t.Errorf("health: %v\n%s", err, out)
	}
	if _, err := check(500*time.Millisecond, "127.1.1.1"); client.StatusCode(err) != codes.DeadlineExceeded {
		t.Errorf("health check with a missing node: %v, want DeadlineExceeded", err)
	}
}

func TestStreamFanOut(t *testing.T) {
	machines := addMachines(t, newSim(t, ""), 2)
	c := createCluster(t, machines, 1).dial(t, machines[0].Address())
	want := map[string]string{}
	for _, m := range machines {
		want[m.Address().String()] = m.State().Hostname + "\n"
	}
	ctx := client.WithNodes(timeoutCtx(t), slices.Collect(maps.Keys(want))...)
	stream, err := c.MachineClient.Read(ctx, &machineapi.ReadRequest{Path: "/etc/hostname"})
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for range machines {
		data, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		got[data.GetMetadata().GetHostname()] = string(data.GetBytes())
	}
	if !maps.Equal(got, want) {
		t.Errorf("hostnames = %q, want %q", got, want)
	}
}
