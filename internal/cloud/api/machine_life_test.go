package api_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/controller"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

// seen writes a machine's status as the prober does.
func (p *plane) seen(id string, f func(*cloud.MachineStatus)) {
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

func TestRestartIsAskedForOnceABoot(t *testing.T) {
	p := newPlane(t)
	cp, workers := running(p)
	path := "/api/v1/tenants/prod/machines/" + cp
	p.post(path+"/restart", nil).refused(409, "Conflict") // it has no configuration yet
	p.seen(cp, func(s *cloud.MachineStatus) {
		s.Role, s.Stage, s.Ready, s.BootID = "controlplane", "ready", true, "boot-1"
	})

	asked := p.post(path+"/restart", nil).want(202)
	id := asked.field("spec.restart.id")
	if id == nil || asked.field("spec.restart.bootId") != "boot-1" || asked.field("spec.restart.finishedAt") != nil {
		t.Errorf("%s", asked.body)
	}
	if again := p.post(path+"/restart", nil).want(202); again.field("spec.restart.id") != id {
		t.Errorf("asked twice: %s", again.body)
	}
	// What was read can be sent back, and changes nothing of it.
	if put := p.put(path, p.get(path).object()).want(200); put.field("spec.restart.id") != id {
		t.Errorf("sent back: %s", put.body)
	}
	p.seen(cp, func(s *cloud.MachineStatus) { s.BootID = "boot-2" })
	if next := p.post(path+"/restart", nil).want(202); next.field("spec.restart.id") == id || next.field("spec.restart.bootId") != "boot-2" {
		t.Errorf("asked in the next boot: %s", next.body)
	}

	// A boot that has ended already is not the one to end, though it was seen last.
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, cp)
		if err != nil {
			return err
		}
		at := time.Now()
		m.Spec.Restart.FinishedAt = &at
		return cloud.Machines.Update(tx, m)
	})
	if soon := p.post(path+"/restart", nil).want(202); soon.field("spec.restart.bootId") != nil || soon.field("spec.restart.finishedAt") != nil {
		t.Errorf("asked before the next boot was seen: %s", soon.body)
	}

	p.seen(cp, func(s *cloud.MachineStatus) { s.Stage = cloud.StageUpdating })
	p.post(path+"/restart", nil).refused(409, "Conflict")
	p.send("view", "POST", path+"/restart", nil).refused(403, "Forbidden")
	p.post("/api/v1/tenants/prod/machines/none/restart", nil).refused(404, "NotFound")
	p.post("/api/v1/tenants/none/machines/"+cp+"/restart", nil).refused(404, "NotFound")
	p.delete("/api/v1/tenants/prod/machines/" + workers[0]).want(200)
	p.post("/api/v1/tenants/prod/machines/"+workers[0]+"/restart", nil).refused(409, "Conflict")
}

// withMachines lets the API ask tenants' machines, as the server does.
func withMachines(c *api.Config) { c.Machines = controller.NewCredentials(c.Secrets, machineapi.TCP()) }

// configured makes the tenant's control-plane machine a simulated one that runs.
func configured(t *testing.T, p *plane) (id string, m *talosim.Machine) {
	t.Helper()
	n := newNetwork(t)
	m = n.add(talosim.MachineSpec{Address: n.at(1)})
	p.post("/api/v1/tenants", tenantBody("prod")).want(201)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 1)).want(201)
	id = p.machine(m.Address().String())
	p.bind(id, "prod", "prod-control-plane", "controlplane")
	secrets := p.secrets.apply(t, "prod")
	config, err := talos.Generate(talos.ConfigInput{
		Cluster: "prod", Endpoint: fmt.Sprintf("https://%s:6443", m.Address()), Role: cloud.RoleControlPlane, TalosVersion: "1.12.6", KubernetesVersion: "1.35.0",
	}, secrets)
	if err != nil {
		t.Fatal(err)
	}
	if err := m.Configure(config); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "its secured API", func() (string, bool) {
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

func TestLogOfAMachineIsReadAndFollowed(t *testing.T) {
	p := newPlane(t, withMachines)
	id, m := configured(t, p)
	path := "/api/v1/tenants/prod/machines/" + id + "/logs"

	log := p.get(path + "?tail=2").want(200)
	if n := strings.Count(string(log.body), "\n"); n != 2 || !strings.HasPrefix(log.header.Get("Content-Type"), "text/plain") {
		t.Errorf("%s, %d lines: %s", log.header.Get("Content-Type"), n, log.body)
	}
	if all := p.get(path + "?service=apid&tail=-1").want(200); !strings.Contains(string(all.body), "started apid") {
		t.Errorf("apid: %s", all.body)
	}
	p.get(path+"?service=nothing").refused(404, "NotFound")
	p.get(path+"?tail=-2").refused(400, "BadRequest", "tail")
	p.get("/api/v1/tenants/prod/machines/none/logs").refused(404, "NotFound")

	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	resp := p.open(ctx, "view", "GET", path+"?follow=true&tail=0", nil)
	defer resp.Body.Close()
	m.PowerCycle()
	lines := bufio.NewReader(resp.Body)
	if _, err := io.Copy(io.Discard, lines); err != nil {
		t.Errorf("the log of a machine that went down ends with %v", err)
	}

	if err := m.Inject(talosim.Fault{Kind: talosim.NetworkRefuse}); err != nil {
		t.Fatal(err)
	}
	p.get(path).refused(503, "ServiceUnavailable")
	p.seen(id, func(s *cloud.MachineStatus) { s.Maintenance = true })
	p.get(path).refused(409, "Conflict")
}
