package cli

import (
	"crypto/ed25519"
	"encoding/base64"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server/servertest"
)

const (
	controlPlane = "a1b2c3d4-0000-4000-8000-000000000001"
	worker       = "a1b2c3d4-0000-4000-8000-000000000002"
	unassigned   = "a1b2c3d4-0000-4000-8000-000000000003"

	benthosConfig = "input:\n  generate:\n    mapping: root = \"hello\"\noutput:\n  stdout: {}\n"
	processConfig = "command: /usr/bin/yes\nrestart: always\n"
)

func condition(name string, status meta.ConditionStatus, message string) []meta.Condition {
	return []meta.Condition{{Type: name, Status: status, Message: message, LastTransitionTime: time.Now().UTC()}}
}

func readyTenant() cloudv1.TenantStatus {
	return cloudv1.TenantStatus{
		Phase: cloudv1.PhaseActive, Available: true, Ready: true, APIReady: true, ControlPlaneReady: true,
		Conditions: condition(meta.ConditionReady, meta.ConditionTrue, ""),
	}
}

// populate creates the tenants prod, with two machines, and lab; an unassigned machine; and a token.
func (s *shell) populate() {
	s.ok("create", "tenant", "prod", "--labels", "env=prod", "--control-planes", "1", "--workers", "1")
	s.ok("create", "tenant", "lab", "--kubernetes-version", "1.34.2")
	s.ok("create", "token", "ci", "--ttl", "240h")
	s.setTenantStatus("lab", readyTenant())
	s.setTenantStatus("prod", cloudv1.TenantStatus{
		Phase: cloudv1.PhaseForming, Available: true, Machines: cloudv1.MachineCounts{Total: 2, Healthy: 1, Connected: 2},
		ControlPlaneEndpoint: "https://10.0.0.5:6443", Conditions: condition(meta.ConditionReady, meta.ConditionFalse, "1 machine is not ready"),
	})
	s.putMachine(controlPlane, cloudv1.MachineStatus{
		Stage: cloudv1.StageReady, Ready: true, Connected: true, TalosVersion: "1.12.6", Network: cloudv1.Network{Hostname: "talos-4f2"},
		Hardware: cloudv1.Hardware{Processors: []cloudv1.Processor{{CoreCount: 4}, {CoreCount: 4}}, MemoryModules: []cloudv1.MemoryModule{{SizeMB: 8192}}},
	})
	s.putMachine(worker, cloudv1.MachineStatus{Stage: cloudv1.StageInstalling, LastError: "connection refused"})
	servertest.Put(s.t, s.server, cloud.Machines, unassigned, func(m *cloud.Machine) {
		m.Labels, m.Spec.ManagementAddress = map[string]string{"rack": "b"}, "10.0.0.7:50000"
		m.Status = cloudv1.MachineStatus{Stage: cloudv1.StageInitializing, Maintenance: true, Connected: true}
	})
}

func (s *shell) setTenantStatus(name string, status cloudv1.TenantStatus) {
	servertest.Put(s.t, s.server, cloud.Tenants, name, func(t *cloud.Tenant) {
		t.Status = status
		t.Status.ObservedGeneration = t.Generation
	})
}

func (s *shell) putMachine(name string, status cloudv1.MachineStatus) {
	address, group, role := "10.0.0.5:50000", "prod-control-plane", "controlplane"
	if name == worker {
		address, group, role = "10.0.0.6:50000", "prod-worker", "worker"
	}
	servertest.Put(s.t, s.server, cloud.Machines, name, func(m *cloud.Machine) {
		m.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelNodeGroup: group, cloudv1.LabelRole: role, cloudv1.LabelProvider: "metal"}
		m.Finalizers, m.Annotations = []string{cloudv1.FinalizerTeardown}, map[string]string{cloudv1.AnnotationSlot: "0"}
		m.Spec.ManagementAddress, m.Status = address, status
		m.Status.Role, m.Status.ObservedGeneration = cloudv1.Role(role), max(m.Generation, 1)
	})
}

func (s *shell) putApply(apply cloudv1.Apply) {
	apply.StartedAt = time.Now().UTC()
	if apply.Ended() {
		apply.FinishedAt = &apply.StartedAt
	}
	servertest.Put(s.t, s.server, cloud.Applies, "prod/"+apply.ID, func(r *store.Resource[struct{}, cloudv1.Apply]) {
		r.Labels, r.Status = map[string]string{cloudv1.LabelTenant: "prod"}, apply
	})
}

// testAgent speaks the agent protocol one step at a time.
type testAgent struct {
	*agent.Client
	t        *testing.T
	seq      int64
	commands map[string]agentv1.Command // the latest for each stream
	// unproved keeps a version from proving healthy as soon as it runs.
	unproved bool
}

// withNodes runs test in virtual time, with the nodes local (online) and far (offline).
func withNodes(t *testing.T, test func(*testing.T, *shell, *testAgent)) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.file("orders.yaml", benthosConfig)
		s.file("ticker.yaml", processConfig)
		s.file("odd.yaml", "a: 1\n")
		s.file("node.yaml", "labels: {site: berlin}\n")
		s.enroll("far")
		<-time.After(5 * time.Minute)
		test(t, s, s.enroll("local"))
	})
}

func (s *shell) enroll(node string) *testAgent {
	a := s.enrollSilently(node)
	a.send(agentv1.Report{Full: true})
	return a
}

// enrollSilently returns an agent that has not reported yet.
func (s *shell) enrollSilently(node string) *testAgent {
	token := strings.TrimSpace(s.ok("create", "node", node, "--labels", "site="+node, "-o", "jsonpath={.enrollment_token}"))
	c, err := agent.New(agent.Options{Server: s.server.URL, HTTPClient: s.httpClient})
	must(s.t, err)
	key, _, err := ed25519.GenerateKey(nil)
	must(s.t, err)
	_, err = c.Enroll(s.t.Context(), agentv1.EnrollRequest{
		NodeID: node, EnrollmentToken: token, ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "1.0.0",
		PublicKey: base64.StdEncoding.EncodeToString(key), Capabilities: []string{"benthos", "process"}, BootID: "boot-1", BootSeq: 1,
	})
	must(s.t, err)
	return &testAgent{Client: c, t: s.t, commands: map[string]agentv1.Command{}}
}

func (a *testAgent) send(r agentv1.Report) {
	a.t.Helper()
	a.seq++
	r.BootID, r.BootSeq, r.ReportSeq = "boot-1", 1, a.seq
	_, err := a.Report(a.t.Context(), r)
	must(a.t, err)
	synctest.Wait()
}

// report fetches commands and reports on the stream's latest. r.State defaults to the desired one.
func (a *testAgent) report(attempt hubv1.AttemptState, r agentv1.StreamReport) {
	a.t.Helper()
	deadline := time.After(2 * time.Second)
	fetched, err := a.Commands(a.t.Context(), time.Second)
	must(a.t, err)
	if len(fetched.Commands) == 0 {
		<-deadline // keep the jitter of an empty poll out of the golden files
	}
	for _, c := range fetched.Commands {
		a.commands[c.StreamID] = c
	}
	synctest.Wait()
	c := a.commands[r.StreamID]
	r.Generation, r.ConfigVersion, r.ConfigDigest = c.Generation, c.ConfigVersion, c.Digest
	if r.State == "" {
		r.State = c.State
	}
	if c.ActionID != "" && attempt == hubv1.AttemptSucceeded {
		r.CompletedActions = []string{c.ActionID}
	}
	works := r.State == hubv1.StateRunning || r.State == hubv1.StateCompleted
	if works && r.Error == nil && !a.unproved {
		r.HealthyConfigVersion = c.ConfigVersion
	}
	a.send(agentv1.Report{Streams: []agentv1.StreamReport{r}, Attempts: []agentv1.AttemptReport{{AttemptID: c.AttemptID, State: attempt, Failure: r.Error}}})
}

func (a *testAgent) converge(stream string) {
	a.t.Helper()
	a.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: stream})
}

func (a *testAgent) fail(stream string) {
	a.t.Helper()
	failure := &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "exit_status", Message: "exited with status 3"}
	a.report(hubv1.AttemptFailed, agentv1.StreamReport{StreamID: stream, State: hubv1.StateFailed, Error: failure})
}

// serveLog responds to the next log request from the given log.
func (a *testAgent) serveLog(log []hubv1.LogLine) {
	a.t.Helper()
	fetched, err := a.Commands(a.t.Context(), 5*time.Second)
	if err != nil || len(fetched.Requests) != 1 {
		a.t.Fatalf("Commands() = %+v, %v; want one request", fetched, err)
	}
	r := fetched.Requests[0]
	lines := log[max(int(r.After), len(log)-r.Limit):]
	must(a.t, a.Respond(a.t.Context(), r.RequestID, agentv1.Response{Lines: lines, Next: int64(len(log))}))
}
