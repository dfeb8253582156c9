package api_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

// setStatus writes a machine's status, as the prober does.
func (p *fixture) setStatus(id string, f func(*cloudv1.MachineStatus)) {
	p.t.Helper()
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, id)
		if err != nil {
			return err
		}
		f(&m.Status)
		return cloud.Machines.Update(tx, m)
	})
}

func TestRestartIdempotent(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	path := "/api/v1/tenants/prod/machines/" + cp
	p.post(path+"/restart", nil).WantFailure(409, "Conflict") // it has no configuration yet
	p.setStatus(cp, func(s *cloudv1.MachineStatus) {
		s.Role, s.Stage, s.Ready, s.BootID = "controlplane", "ready", true, "boot-1"
	})

	requested := p.post(path+"/restart", nil).Want(202)
	id := requested.Field("spec.restart.id")
	if id == nil || requested.Field("spec.restart.bootId") != "boot-1" || requested.Field("spec.restart.finishedAt") != nil {
		t.Errorf("%s", requested.Body)
	}
	if again := p.post(path+"/restart", nil).Want(202); again.Field("spec.restart.id") != id {
		t.Errorf("repeated request: %s", again.Body)
	}
	// An update preserves the restart.
	if put := p.put(path, p.get(path).Object()).Want(200); put.Field("spec.restart.id") != id {
		t.Errorf("sent back: %s", put.Body)
	}
	p.setStatus(cp, func(s *cloudv1.MachineStatus) { s.BootID = "boot-2" })
	if next := p.post(path+"/restart", nil).Want(202); next.Field("spec.restart.id") == id || next.Field("spec.restart.bootId") != "boot-2" {
		t.Errorf("request after the reboot: %s", next.Body)
	}

	// The last observed boot has already ended, so a new restart must not target it.
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, cp)
		if err != nil {
			return err
		}
		at := time.Now()
		m.Spec.Restart.FinishedAt = &at
		return cloud.Machines.Update(tx, m)
	})
	if soon := p.post(path+"/restart", nil).Want(202); soon.Field("spec.restart.bootId") != nil || soon.Field("spec.restart.finishedAt") != nil {
		t.Errorf("request before the reboot was observed: %s", soon.Body)
	}

	p.setStatus(cp, func(s *cloudv1.MachineStatus) { s.Stage = cloudv1.StageUpdating })
	p.post(path+"/restart", nil).WantFailure(409, "Conflict")
	p.As("view").Do("POST", path+"/restart", nil).WantFailure(403, "Forbidden")
	p.post("/api/v1/tenants/prod/machines/none/restart", nil).WantFailure(404, "NotFound")
	p.post("/api/v1/tenants/none/machines/"+cp+"/restart", nil).WantFailure(404, "NotFound")
	p.delete("/api/v1/tenants/prod/machines/" + workers[0]).Want(200)
	p.post("/api/v1/tenants/prod/machines/"+workers[0]+"/restart", nil).WantFailure(409, "Conflict")
}

// withMachines lets the API connect to machines.
func withMachines(c *fixtureConfig) {
	c.Machines = access.NewCache(c.Secrets, machineapi.TCP())
}

// startControlPlane creates the tenant "prod" with a running simulated control-plane machine.
func startControlPlane(t *testing.T, p *fixture) (id string, m *talosim.Machine) {
	t.Helper()
	n := newNetwork(t)
	m = n.add(talosim.MachineSpec{Address: n.at(1)})
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 1)).Want(201)
	id = p.machine(m.Address().String())
	p.bind(id, "prod", "prod-control-plane", "controlplane")
	secrets := p.secrets.apply(t, "prod")
	config, err := talos.Generate(talos.ConfigInput{
		Cluster: "prod", Endpoint: fmt.Sprintf("https://%s:6443", m.Address()), Role: cloudv1.RoleControlPlane, TalosVersion: "1.12.6", KubernetesVersion: "1.35.0",
	}, secrets)
	if err != nil {
		t.Fatal(err)
	}
	if err := m.Configure(config); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the authenticated Talos API", func() (string, bool) {
		ca, cert, key, err := secrets.ClientCredentials(time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		c, err := machineapi.TCP().DialSecured(m.Address().String(), machineapi.Credentials{CA: ca, Certificate: cert, Key: key})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		names, err := c.LogNames(t.Context())
		return fmt.Sprint(names, err), err == nil && len(names) > 5
	})
	return id, m
}

func TestMachineLogs(t *testing.T) {
	p := newFixture(t, withMachines)
	id, m := startControlPlane(t, p)
	path := "/api/v1/tenants/prod/machines/" + id + "/logs"

	log := p.get(path + "?tail=2").Want(200)
	if n := strings.Count(string(log.Body), "\n"); n != 2 || !strings.HasPrefix(log.Header.Get("Content-Type"), "text/plain") {
		t.Errorf("%s, %d lines: %s", log.Header.Get("Content-Type"), n, log.Body)
	}
	if all := p.get(path + "?service=apid&tail=-1").Want(200); !strings.Contains(string(all.Body), "started apid") {
		t.Errorf("apid: %s", all.Body)
	}
	p.get(path+"?service=nothing").WantFailure(404, "NotFound")
	p.get(path+"?tail=-2").WantFailure(400, "BadRequest", "tail")
	p.get("/api/v1/tenants/prod/machines/none/logs").WantFailure(404, "NotFound")

	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	resp := p.As("view").Open(ctx, "GET", path+"?follow=true&tail=0", nil)
	defer resp.Body.Close()
	m.PowerCycle()
	lines := bufio.NewReader(resp.Body)
	if _, err := io.Copy(io.Discard, lines); err != nil {
		t.Errorf("log stream after shutdown: %v, want EOF", err)
	}

	if err := m.Inject(talosim.Fault{Kind: talosim.NetworkRefuse}); err != nil {
		t.Fatal(err)
	}
	p.get(path).WantFailure(503, "ServiceUnavailable")
	p.setStatus(id, func(s *cloudv1.MachineStatus) { s.Maintenance = true })
	p.get(path).WantFailure(409, "Conflict")
}
