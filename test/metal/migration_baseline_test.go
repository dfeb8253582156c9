//go:build integration

package metal

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/testkit/wait"
)

type qmpObject = map[string]any

// manualQEMU is a process that runs a copy of the pair's VM without metald.
type manualQEMU struct {
	b       *testing.B
	host    *host
	monitor *qmp.Client
	kill    func()
	// changed is signaled after each event.
	changed          chan struct{}
	stopped, resumed chan time.Time
}

// migrateByHand boots a copy of the VM, which must be stopped on the first host, and moves it back and forth.
// It returns the pauses.
func (p *pair) migrateByHand(b *testing.B, arguments []string, moves int) (pauses []time.Duration) {
	b.Helper()
	source := p.startManualQEMU(b, p.a, arguments)
	wait.Receive(b, "the guest starts", source.resumed)
	wait.Within(b, migrationTimeout, "the guest continues its journal", func() (int, bool) {
		flushes := source.bootDisk().Stats.Flushes
		return flushes, flushes > 20
	})
	// Without -S, QEMU resumes the guest as soon as it has arrived.
	arguments = slices.DeleteFunc(slices.Clone(arguments), func(a string) bool { return a == "-S" })
	arguments = append(arguments, "-incoming", "defer")
	for i := range moves {
		destination := p.startManualQEMU(b, []*host{p.b, p.a}[i%2], arguments)
		pauses = append(pauses, source.moveTo(destination))
		source.kill()
		source = destination
	}
	source.kill()
	return pauses
}

// startManualQEMU starts QEMU on h, with a new layer on top of the VM's disk and with the hosts' TLS credentials.
func (p *pair) startManualQEMU(b *testing.B, h *host, arguments []string) *manualQEMU {
	b.Helper()
	dir := b.TempDir()
	disk := filepath.Join(p.a.base, "vms", migratingVM, "disk.0.qcow2")
	layer := filepath.Join(dir, "top.qcow2")
	mustSucceed(b, exec.Command("qemu-img", "create", "-f", "qcow2", "-b", disk, "-F", "qcow2", layer).Run())
	arguments = slices.Clone(arguments)
	for i := range arguments {
		arguments[i] = strings.ReplaceAll(arguments[i], disk, layer)
	}
	mustSucceed(b, os.Symlink(p.pki+"/ca.crt", dir+"/ca-cert.pem"))
	for _, role := range []string{"client", "server"} {
		mustSucceed(b, os.Symlink(p.pki+"/node.crt", dir+"/"+role+"-cert.pem"), os.Symlink(p.pki+"/node.key", dir+"/"+role+"-key.pem"))
		// The sanity check demands a key usage that only RSA keys have.
		arguments = append(arguments, "-object", fmt.Sprintf("tls-creds-x509,id=%[1]s,endpoint=%[1]s,dir=%[2]s,verify-peer=on,sanity-check=off", role, dir))
	}
	q := &manualQEMU{b: b, host: h, changed: make(chan struct{}, 1), stopped: make(chan time.Time, 1), resumed: make(chan time.Time, 1)}
	q.monitor, _, q.kill = h.startByHand(b, arguments, q.event)
	return q
}

func (q *manualQEMU) event(name string) {
	switch name {
	case "STOP":
		q.stopped <- time.Now()
	case "RESUME":
		q.resumed <- time.Now()
	}
	select {
	case q.changed <- struct{}{}:
	default:
	}
}

// moveTo migrates the guest with the parameters that metald uses, over mutual TLS, and returns its pause. It mirrors
// the disk over NBD, and completes the mirror during the pause.
func (q *manualQEMU) moveTo(destination *manualQEMU) time.Duration {
	// The hosts have their own network namespaces, so these ports are free.
	diskAddress := qmpObject{"host": destination.host.address.String(), "port": "9101"}
	memoryURI := "tcp:" + net.JoinHostPort(destination.host.address.String(), "9102")
	node := q.bootDisk().Node
	destination.execute("nbd-server-start", qmpObject{"addr": qmpObject{"type": "inet", "data": diskAddress}, "tls-creds": "server"})
	destination.execute("block-export-add", qmpObject{"type": "nbd", "id": "mirror", "name": "mirror", "node-name": node, "writable": true})
	destination.execute("migrate-set-parameters", qmpObject{"tls-creds": "server"})
	destination.execute("migrate-incoming", qmpObject{"uri": memoryURI})

	diskAddress["type"] = "inet"
	q.execute("blockdev-add", qmpObject{
		"driver": "nbd", "node-name": "mirror", "export": "mirror", "discard": "unmap", "server": diskAddress,
		"tls-creds": "client", "tls-hostname": "localhost",
	})
	q.execute("blockdev-mirror", qmpObject{"job-id": "mirror", "device": node, "target": "mirror", "sync": "top", "auto-dismiss": false})
	q.awaitMirror("ready")
	var capabilities []qmpObject
	for _, name := range []string{"events", "pause-before-switchover", "auto-converge"} {
		capabilities = append(capabilities, qmpObject{"capability": name, "state": true})
	}
	q.execute("migrate-set-capabilities", qmpObject{"capabilities": capabilities})
	q.execute("migrate-set-parameters", qmpObject{
		"max-bandwidth": 1 << 40, "downtime-limit": 100, "cpu-throttle-increment": 20, "tls-creds": "client", "tls-hostname": "localhost",
	})
	q.execute("migrate", qmpObject{"uri": memoryURI})
	q.awaitMigration("pre-switchover")
	q.execute("block-job-cancel", qmpObject{"device": "mirror"})
	q.awaitMirror("concluded")
	q.execute("job-dismiss", qmpObject{"id": "mirror"})
	q.execute("migrate-continue", qmpObject{"state": "pre-switchover"})
	resumedAt := wait.Receive(q.b, "the destination resumes", destination.resumed)
	destination.execute("nbd-server-stop", nil)
	return resumedAt.Sub(wait.Receive(q.b, "the source stops", q.stopped))
}

func (q *manualQEMU) execute(command string, arguments any) {
	q.b.Helper()
	mustSucceed(q.b, q.monitor.Execute(q.b.Context(), command, arguments, nil))
}

func (q *manualQEMU) query(command string, result any) {
	q.b.Helper()
	mustSucceed(q.b, q.monitor.Execute(q.b.Context(), command, nil, result))
}

type blockStats struct {
	Device string `json:"qdev"`
	Node   string `json:"node-name"`
	Stats  struct {
		Flushes int `json:"flush_operations"`
	} `json:"stats"`
}

func (q *manualQEMU) bootDisk() blockStats {
	q.b.Helper()
	var all []blockStats
	q.query("query-blockstats", &all)
	i := slices.IndexFunc(all, func(s blockStats) bool { return s.Device == "/machine/peripheral/disk/virtio-backend" })
	if i < 0 {
		q.b.Fatalf("no boot disk in %+v", all)
	}
	return all[i]
}

func (q *manualQEMU) awaitMirror(status string) {
	q.b.Helper()
	for {
		var jobs []struct{ Status, Error string }
		q.query("query-jobs", &jobs)
		if len(jobs) != 1 || jobs[0].Error != "" {
			q.b.Fatalf("the mirror has failed: %+v", jobs)
		}
		if jobs[0].Status == status {
			return
		}
		wait.Receive(q.b, "the mirror is "+status, q.changed)
	}
}

func (q *manualQEMU) awaitMigration(status string) {
	q.b.Helper()
	for {
		var migration struct {
			Status string `json:"status"`
			Error  string `json:"error-desc"`
		}
		q.query("query-migrate", &migration)
		if migration.Status == "failed" {
			q.b.Fatalf("the migration has failed: %s", migration.Error)
		}
		if migration.Status == status {
			return
		}
		wait.Receive(q.b, "the migration is in "+status, q.changed)
	}
}
