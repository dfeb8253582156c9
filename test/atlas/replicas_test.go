//go:build integration

package atlas

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fault breaks an installation. It returns once the remaining replicas have a leader, and repair
// undoes the rest.
type fault struct {
	name   string
	inject func(in *installation, leader *replica) (repair func())
}

var (
	killLeader = fault{"kill", func(in *installation, leader *replica) func() {
		leader.Kill()
		in.awaitFailover(leader)
		return func() {
			in.launch(leader)
			leader.ReadyLine()
		}
	}}
	suspendLeader = fault{"suspend", func(in *installation, leader *replica) func() {
		in.must(leader.Signal(syscall.SIGSTOP))
		in.awaitFailover(leader)
		in.must(leader.Signal(syscall.SIGCONT))
		return func() {}
	}}
	isolateLeader = fault{"isolate", func(in *installation, leader *replica) func() {
		watch, err := in.open(in.Context(), leader.url, "GET", tenantRegister+"/events?watch=true", "")
		in.must(err)
		ended := make(chan error, 1)
		go func() { _, err := io.Copy(io.Discard, watch); ended <- err }()
		leader.link.Filter(func(bool, []byte) []byte { return nil })
		in.awaitFailover(leader)
		in.wantUnavailable(leader)
		_ = wait.Receive(in, "the isolated replica ends its watch", ended)
		return func() {
			leader.link.Cut()
			leader.link.Filter(nil)
		}
	}}
	restartDatabase = fault{"database", func(in *installation, _ *replica) func() {
		in.db.Stop()
		for _, r := range in.replicas {
			in.wantUnavailable(r)
		}
		in.db.Start()
		in.nats[0].Stop()
		return in.nats[0].Start
	}}
	restartReplicas = fault{"restart", func(in *installation, _ *replica) func() {
		for _, r := range in.replicas {
			in.must(r.Stop(syscall.SIGTERM))
			in.launch(r)
			r.ReadyLine()
		}
		return func() {}
	}}
)

func (in *installation) awaitFailover(from *replica) {
	began := time.Now()
	wait.NoError(in, "the new leader serves", func() error {
		return in.call(in.replicas[(slices.Index(in.replicas, from)+1)%len(in.replicas)].url, "GET", nodeRegister, "", nil)
	})
	in.Logf("failover took %s", time.Since(began).Round(100*time.Millisecond))
	in.leader(from)
}

func (in *installation) wantUnavailable(r *replica) {
	done := make(chan struct{})
	paths := []string{"/readyz", tenantRegister, nodeRegister}
	for _, path := range paths {
		go func() {
			defer func() { done <- struct{}{} }()
			err := in.call(r.url, "GET", path, "", nil)
			if status, ok := errors.AsType[*statusError](err); !ok || status.code != http.StatusServiceUnavailable {
				in.Errorf("GET %s without the database: %v, want 503", path, err)
			}
		}()
	}
	for range paths {
		<-done
	}
}

func TestReplicas(t *testing.T) { testReplicas(t, killLeader) }

// testReplicas injects each fault while an apply, a rollout, a live migration and a rotation of the regional CA are in progress.
func testReplicas(t *testing.T, faults ...fault) {
	in := startInstallation(t)
	in.freehold("create vm a %s --wait", small)
	boot := in.get("a", "/boot-id")
	in.shell("sum=42", "echo sum=$((40+2))", "a")
	in.addMachines(len(faults))
	nodes := []string{"n1", "n2"}
	for _, name := range nodes {
		in.addNode(name)
	}
	history := in.recordHistory()

	var starts []string
	for i, f := range faults {
		name := fmt.Sprint(f.name, i)
		t.Log("injecting", name)
		source := in.vm("a").Host
		releaseApply := in.beginApply(name)
		releaseRollout := in.beginRollout(name)
		migration := in.beginMigration("a")
		in.freehold("rotate region-ca")

		// On a busy machine, the leader can change during the steps above.
		leader := in.leader(nil)
		repair := f.inject(in, leader)
		releaseApply()
		releaseRollout()
		in.awaitApply(name)
		repair()

		wait.Until(t, "the rollout completes", func() (any, bool) {
			r, err := client.Rollouts(in.client).Get(t.Context(), "job")
			return r, err == nil && r.Status.ObservedGeneration == r.Metadata.Generation && r.Status.Nodes.Updated == len(nodes)
		})
		starts = append(starts, name, name)
		got, _ := os.ReadFile(in.path("starts"))
		if diff := cmp.Diff(starts, strings.Fields(string(got))); diff != "" {
			t.Errorf("each version must start once on each node:\n%s", diff)
		}
		wait.Until(t, "the migration completes", func() (any, bool) {
			m, err := client.Migrations(in.client).Get(t.Context(), migration)
			return m, err == nil && m.Status.Phase == atlasv1.MigrationCompleted
		})
		wait.Until(t, "the rotation completes", func() (any, bool) {
			ca, err := in.client.RegionCA(t.Context())
			return ca, err == nil && ca.Rotation != nil && !ca.Rotation.InProgress()
		})
		in.awaitHealthy()
		in.converged("a")
		if in.vm("a").Host == source || in.get("a", "/boot-id") != boot {
			t.Errorf("the VM did not leave %s, or was rebooted", source)
		}
	}
	if twice, err := os.ReadFile(in.path("twice")); err == nil {
		t.Errorf("a tenant had two applies at once: %s", twice)
	}
	history.verify()

	// Failed logins count against one limit, whichever replica receives them.
	attempts := 0
	for status := new(statusError); status.code != http.StatusTooManyRequests; attempts++ {
		err := in.call(in.replicas[attempts%len(in.replicas)].url, "POST", "/api/v1/auth/login", `{"username":"admin","password":"guess"}`, nil)
		if !errors.As(err, &status) || attempts > 10 {
			t.Fatalf("login %d: %v, want 429", attempts, err)
		}
	}
}

func (in *installation) addMachines(n int) {
	for _, address := range proctest.StartSimulator(in, n).Addresses {
		in.must(in.call(in.url, "POST", "/api/v1/machines", `{"spec":{"managementAddress":"`+address+`:50000"}}`, nil))
	}
}

func (in *installation) addNode(name string) {
	var node struct {
		Token string `json:"enrollment_token"`
	}
	in.must(in.call(in.url, "POST", "/api/v1/nodes", `{"node_id":"`+name+`","labels":{"agent":"yes"}}`, &node))
	proctest.Run(in, in.command("freehold-agent", "enroll", "--server", in.url, "--node", name, "--token", node.Token, "--data", in.path(name)))
	in.Cleanup(func() { _ = in.command("freehold-agent", "stop-streams", "--data", in.path(name)).Run() })
	proctest.Start(in, in.command("freehold-agent", "run", "--data", in.path(name)))
}

// beginApply creates a tenant, and holds the apply that configures its machine.
func (in *installation) beginApply(tenant string) (release func()) {
	_ = os.Remove(in.path("held"))
	in.must(os.WriteFile(in.path("hold"), nil, 0o600))
	in.must(in.call(in.url, "POST", "/api/v1/tenants", `{"metadata":{"name":"`+tenant+`"},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`, nil))
	in.must(in.call(in.url, "POST", "/api/v1/tenants/"+tenant+"/node-groups",
		`{"metadata":{"labels":{"rezuscloud.io/role":"controlplane"}},"spec":{"count":1,"providerClass":"metal"}}`, nil))
	wait.NoError(in, "the apply is in progress", func() error { _, err := os.Stat(in.path("held")); return err })
	return func() { in.must(os.Remove(in.path("hold"))) }
}

func (in *installation) awaitApply(tenant string) {
	wait.Until(in, "the tenant is ready", func() (any, bool) {
		got, err := client.Tenants(in.client).Get(in.Context(), tenant)
		return got, err == nil && got.Status.Ready
	})
	wait.NoError(in, "the last apply has succeeded and has a log", func() error {
		applies, err := in.client.Applies(in.Context(), tenant, 0)
		if err != nil {
			return err
		}
		var log strings.Builder
		if err := in.client.ApplyLog(in.Context(), tenant, applies[0].ID, &log); err != nil || applies[0].Result != "succeeded" || log.Len() == 0 {
			return fmt.Errorf("%+v has the log %q: %w", applies[0], &log, err)
		}
		for _, a := range slices.Backward(applies) {
			in.Logf("apply: %s %s", a.Result, a.Error)
		}
		return nil
	})
}

// beginRollout starts to roll out a process that records each start. It holds the rollout after the
// canary with a long soak time.
func (in *installation) beginRollout(version string) (release func()) {
	config, _ := json.Marshal(fmt.Sprintf(`{command: sh, args: [-c, "echo %s >>%s; exec sleep 100000"], ready_after: 10ms}`, version, in.path("starts")))
	body := fmt.Sprintf(`{"metadata":{"name":"job"},"spec":{"selector":"agent=yes","engine":"process","config":%s,"configVersion":"","soakSeconds":3600}}`, config)
	if createErr := in.call(in.url, "POST", "/api/v1/rollouts", body, nil); createErr != nil {
		if err := in.call(in.url, "PATCH", "/api/v1/rollouts/job", body, nil); err != nil {
			in.Fatalf("create the rollout: %v; update it instead: %v", createErr, err)
		}
	}
	wait.Until(in, "the canary has started", func() (string, bool) {
		starts, _ := os.ReadFile(in.path("starts"))
		return string(starts), strings.Contains(string(starts), version)
	})
	return func() {
		wait.NoError(in, "the soak time is removed", func() error {
			return in.call(in.url, "PATCH", "/api/v1/rollouts/job", `{"spec":{"soakSeconds":0}}`, nil)
		})
	}
}

// beginMigration starts a slow live migration and returns its name.
func (in *installation) beginMigration(vm string) string {
	migrations := client.Migrations(in.client)
	created, err := migrations.Create(in.Context(), &atlasv1.Migration{
		Spec: atlasv1.MigrationSpec{VirtualMachine: vm, Mode: atlasv1.MigrationLive, ThroughputMiBps: 8},
	})
	in.must(err)
	wait.Until(in, "the migration is copying", func() (any, bool) {
		m, err := migrations.Get(in.Context(), created.Metadata.Name)
		return m, err == nil && m.Status.Phase != "" && m.Status.Phase != atlasv1.MigrationPending
	})
	return created.Metadata.Name
}

// awaitHealthy waits until every replica reports that it and the leader are healthy.
func (in *installation) awaitHealthy() {
	for _, r := range in.replicas {
		wait.Until(in, r.dir+" is healthy", func() (status meta.ServerStatus, ok bool) {
			err := in.call(r.url, "GET", "/api/v1/status", "", &status)
			return status, err == nil && status.Status == "ok" &&
				slices.ContainsFunc(status.Components, func(c meta.ComponentStatus) bool { return c.Name == "controllers" })
		})
	}
}
