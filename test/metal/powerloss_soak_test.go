//go:build integration && soak

//soak:part systemd-power-loss

package metal

import (
	"context"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

var cuts = flag.Int("cuts", 30, "how often TestPowerLoss cuts the power under writes")

// The guest has these addresses to itself, so they cannot be in use.
const (
	serverInGuest   = "https://127.0.0.1:8080"
	pipelineInGuest = "127.0.0.1:4195"
	vmInGuest       = "192.168.7.200"
)

// TestPowerLoss runs the packages of the server, the agent and metald in a guest, and kills its QEMU while
// each of them is writing. That discards everything that the guest has not flushed to its disk.
func TestPowerLoss(t *testing.T) {
	m := newPoweredMachine(t)
	writers := []*writer{m.deployments(), m.messages(), m.records(), m.snapshots()}
	for cut := 1; cut <= *cuts; cut++ {
		m.writeUntilCut(writers)
		if cut%5 == 0 {
			t.Log("the power fails again during the recovery")
			<-time.After(rand.N(15 * time.Second))
			m.cutPower(func() {})
		}
		for _, w := range writers {
			m.until(fmt.Sprintf("cut %d: all %d acknowledged %s are there", cut, len(w.acknowledged), w.name), w.check)
		}
	}
	m.run(`! journalctl -o cat -u freehold -u freehold-agent -u metald | grep -E '^panic|Main process exited'`)
	m.run("freehold wait host/box vm/web stream/edge/inbox stream/edge/worker --timeout 2m")
	// The linter's first probes time out while the emulated guest boots, and the next may be a minute away.
	m.until("the server is healthy", func() error {
		status, err := m.api.Status(t.Context())
		if err == nil && status.Status != "ok" {
			return errors.New(toJSON(status))
		}
		return err
	})
}

// writer makes numbered writes of one kind.
type writer struct {
	name string
	// write returns nil if write n was acknowledged.
	write func(ctx context.Context, n int) error
	// check returns an error unless the acknowledged writes are there, and the machine can take more.
	check func() error

	attempts     int
	acknowledged []int
}

// run writes until ctx is done. It reports nil after its first success, and every failure before that.
func (w *writer) run(ctx context.Context, report func(error)) {
	before := len(w.acknowledged)
	for ctx.Err() == nil {
		w.attempts++
		err := w.write(ctx, w.attempts)
		if len(w.acknowledged) == before {
			report(err)
		}
		if err == nil {
			w.acknowledged = append(w.acknowledged, w.attempts)
		}
		<-time.After(rand.N(time.Second)) // The writers share one emulated CPU.
	}
}

// missing returns an error if one of the acknowledged numbers is not among those found.
func (w *writer) missing(found []string) error {
	for _, n := range w.acknowledged {
		if !slices.Contains(found, strconv.Itoa(n)) {
			return fmt.Errorf("number %d is missing", n)
		}
	}
	return nil
}

// poweredMachine is a guest with the server, a node named edge, and a host named box that runs the VM web.
type poweredMachine struct {
	*systemdHost
	token string
	// http and api connect from inside the guest, until the next cut.
	http *http.Client
	api  *client.Client
}

func newPoweredMachine(t *testing.T) *poweredMachine {
	m := &poweredMachine{systemdHost: newRegion(t).newSystemdHost(t, 3072, 16384)}
	m.uploadPackages("v1.0.0")
	m.addLAN()
	m.run("apt-get install ./*.deb")
	// Without these variables, init logs in root instead of the user of sudo.
	m.run("env -u SUDO_USER -u SUDO_UID -u SUDO_GID freehold init --name box --allow-emulation --address 192.168.7.10 --address-range " + vmInGuest + "-192.168.7.209")
	guest := proctest.Tool(t, "guest")
	m.upload(".", guest+"/rootfs.qcow2", guest+"/vmlinuz", guest+"/initrd")
	m.run(`freehold create image tiny --file rootfs.qcow2 --kernel vmlinuz --initrd initrd --cmdline quiet --wait
		freehold create vm web --image tiny --cpus 1 --memory 128Mi --disk 256Mi --wait`)
	enroll := regexp.MustCompile(`freehold-agent (enroll .*)`).FindStringSubmatch(m.run("freehold create node edge"))[1]
	m.run(regexp.MustCompile(`enroll --server .*`).ReplaceAllLiteralString(howTo(t, "enroll-a-node", "apt-get install"), enroll))
	m.token = m.run("freehold create token test 2>/dev/null")
	m.run("touch /etc/cloud/cloud-init.disabled") // Under emulation, it would take most of each boot.
	m.run("sync")                                 // Only what Freehold writes from now on is under test.
	m.dial()
	t.Cleanup(func() {
		if t.Failed() {
			out, _ := m.try("top -bn1 | head -n 20; freehold status; freehold logs stream edge/worker | tail -n 60")
			t.Log(out)
		}
	})
	return m
}

func (m *poweredMachine) dial() {
	m.http = &http.Client{Timeout: time.Minute, Transport: &http.Transport{
		DialContext: m.ssh.DialContext, TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
	}}
	var err error
	m.api, err = client.New(client.Config{Server: serverInGuest, Token: m.token, HTTPClient: m.http})
	pathtest.Must(m.t, err)
}

// writeUntilCut cuts the power at a random time after each writer has succeeded once, and waits for the next boot.
func (m *poweredMachine) writeUntilCut(writers []*writer) {
	ctx, cancel := context.WithCancel(m.t.Context())
	var running sync.WaitGroup
	stop := func() {
		cancel()
		running.Wait()
	}
	defer stop()
	var results sync.Map
	for _, w := range writers {
		results.Store(w.name, errors.New("no response"))
		running.Go(func() { w.run(ctx, func(err error) { results.Store(w.name, err) }) })
	}
	m.until("all writers make progress", func() (all error) {
		for name, result := range results.Range {
			if err, failed := result.(error); failed {
				all = errors.Join(all, fmt.Errorf("%s: %w", name, err))
			}
		}
		return all
	})
	<-time.After(rand.N(8 * time.Second))
	m.cutPower(stop)
}

// cutPower kills the guest, calls whileOff, and waits until the outer host has booted the guest again.
func (m *poweredMachine) cutPower(whileOff func()) {
	m.outer.signalQEMU(syscall.SIGKILL)
	m.ssh.Close()
	whileOff()
	m.outer.setPower("host", "stopped") // A restart after a crash would wait longer each time.
	m.outer.waitConverged("host")
	m.outer.setPower("host", "running")
	m.connect("")
	m.dial()
}

// deployments switches a stream between versions, which the server and the agent store.
func (m *poweredMachine) deployments() *writer {
	const firstDuration = 1_000_000
	var versions []string
	for i := range 5 {
		config := hubv1.ConfigContent{Engine: hubv1.EngineProcess, Content: fmt.Sprintf(`{command: sleep, args: ["%d"], ready_after: 10ms}`, firstDuration+i)}
		m.until("a version is published", func() error {
			published, err := m.api.Hub().PublishConfig(m.t.Context(), config, client.MutationOptions{})
			if err == nil {
				versions = append(versions, published.ConfigVersion)
			}
			return err
		})
	}
	w := &writer{name: "deployments"}
	var generation int64
	w.write = func(ctx context.Context, n int) error {
		desired := hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: versions[n%len(versions)]}
		accepted, err := m.api.Hub().SetDesiredState(ctx, "edge", "worker", desired, client.MutationOptions{})
		if err == nil {
			generation = accepted.Generation
		}
		return err
	}
	w.check = func() error {
		stream, err := m.api.Hub().Stream(m.t.Context(), "edge", "worker")
		if err != nil {
			return err
		}
		if stream.Desired.Generation < generation {
			m.t.Fatalf("the stream has generation %d, but %d was acknowledged", stream.Desired.Generation, generation)
		}
		duration := firstDuration + slices.Index(versions, stream.Desired.ConfigVersion)
		running, err := m.try(`pgrep -au freehold-agent -x sleep | cut -d' ' -f3`)
		if err == nil && running != strconv.Itoa(duration) {
			return fmt.Errorf("the process has the argument %q, want %d; the stream is %s", running, duration, toJSON(stream))
		}
		return err
	}
	return w
}

// messages posts to a pipeline with a disk buffer. Its destination responds only while the test checks,
// so the buffer has the only copy of each message when the power fails.
func (m *poweredMachine) messages() *writer {
	var (
		mu        sync.Mutex
		open      bool
		delivered []string
	)
	l := m.outer.region.outside.listen(m.t, net.JoinHostPort(outside4, "0"))
	serve(m.t, l, http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		body, err := io.ReadAll(request.Body)
		mu.Lock()
		defer mu.Unlock()
		if !open || err != nil {
			response.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		delivered = append(delivered, string(body))
	}))
	m.run(fmt.Sprintf(`echo '{input: {http_server: {address: "%s", timeout: 30s}}, buffer: {disk: {}}, output: {http_client: {url: "http://%s"}}}' >inbox.yaml
		freehold run stream inbox --node edge -f inbox.yaml --wait`, pipelineInGuest, l.Addr()))

	w := &writer{name: "messages"}
	w.write = func(_ context.Context, n int) error {
		mu.Lock()
		open = false
		mu.Unlock()
		response, err := m.http.Post("http://"+pipelineInGuest+"/post", "text/plain", strings.NewReader(strconv.Itoa(n)))
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			return errors.New(response.Status)
		}
		return nil
	}
	w.check = func() error {
		mu.Lock()
		defer mu.Unlock()
		open = true
		return w.missing(delivered)
	}
	return w
}

// records stores records on the VM's boot disk.
func (m *poweredMachine) records() *writer {
	const curl = "curl -sS --fail-with-body -m 30 --interface 192.168.7.10 http://" + vmInGuest + "/records"
	w := &writer{name: "records"}
	w.write = func(_ context.Context, n int) error {
		_, err := m.try(fmt.Sprintf("%s/%d -X PUT", curl, n))
		return err
	}
	w.check = func() error {
		list, err := m.try(curl)
		if err != nil {
			return err
		}
		return w.missing(strings.Fields(list))
	}
	return w
}

// snapshots takes snapshots of the VM and deletes earlier ones, so that metald adds and merges the layers under the records.
func (m *poweredMachine) snapshots() *writer {
	w := &writer{name: "snapshots"}
	latest := ""
	checkReady := func(ctx context.Context, name string) error {
		s, err := client.VMSnapshots(m.api).Get(ctx, name)
		if err != nil {
			return err
		}
		if c := meta.FindCondition(s.Status.Conditions, meta.ConditionReady); c == nil || c.Status != meta.ConditionTrue {
			return fmt.Errorf("snapshot %s is not ready: %+v", name, c)
		}
		return nil
	}
	w.write = func(ctx context.Context, n int) error {
		snapshots := client.VMSnapshots(m.api)
		all, err := snapshots.List(ctx, client.ListOptions{})
		if err != nil {
			return err
		}
		for _, s := range all.Items {
			if s.Metadata.Name == latest {
				continue
			}
			if _, err := snapshots.Delete(ctx, s.Metadata.Name, client.DeleteOptions{}); err != nil {
				return err
			}
		}
		s := &meta.Resource[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus]{Spec: atlasv1.VMSnapshotSpec{VirtualMachine: "web"}}
		s.Metadata.Name = fmt.Sprint("s", n)
		if _, err := snapshots.Create(ctx, s); err != nil {
			return err
		}
		for range 60 {
			err = checkReady(ctx, s.Metadata.Name)
			if err == nil {
				latest = s.Metadata.Name
				return nil
			}
			select {
			case <-ctx.Done():
				return err
			case <-time.After(time.Second):
			}
		}
		return err
	}
	w.check = func() error {
		if err := checkReady(m.t.Context(), latest); err != nil {
			return err
		}
		// qemu-img opens the whole chain, and so fails if a layer is missing or damaged.
		_, err := m.try(`for layer in /var/lib/freehold/metald/vms/*/disk.*.qcow2; do qemu-img info -U --backing-chain $layer; done`)
		return err
	}
	return w
}
