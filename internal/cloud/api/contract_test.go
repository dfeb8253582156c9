package api_test

import (
	"cmp"
	"encoding/json"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/danielgtaylor/huma/v2"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// contractCase is a valid and an invalid request for one operation. By default, a PUT sends back
// the current object, a PATCH sets a label, and the invalid request names a nonexistent object.
type contractCase struct {
	id      string
	body    any
	machine string // the machine in the path; defaults to the running one
	invalid invalidRequest
}

type invalidRequest struct {
	query  string
	body   any
	status int
	reason string
}

// TestOperationContracts checks that every operation returns a documented response and rejects an
// invalid request.
func TestOperationContracts(t *testing.T) {
	p := newFixture(t, withMachines)
	machine, sim := startControlPlane(t, p)
	p.setStatus(machine, func(s *cloudv1.MachineStatus) {
		s.Role, s.Stage, s.Ready, s.BootID = "controlplane", cloudv1.StageReady, true, "boot-1"
	})
	free, worker := p.machine("10.0.0.8"), p.machine("10.0.0.9")
	p.bind(worker, "prod", "prod-worker", "worker")
	network := sim.Address().String() + "/32"
	patch := object{"metadata": object{"name": "swap"}, "spec": object{"patch": "machine:\n  sysctls:\n    vm.swappiness: \"1\"\n"}}
	limit := invalidRequest{query: "?limit=x", status: 400, reason: "BadRequest"}
	follow := invalidRequest{query: "?watch=x", status: 400, reason: "BadRequest"}

	cases := []contractCase{
		{id: "create-tenant", body: tenantBody("lab"), invalid: invalidRequest{body: tenantBody("prod"), status: 409, reason: "Conflict"}},
		{id: "list-tenants", invalid: limit},
		{id: "watch-tenants", invalid: follow},
		{id: "get-tenant"}, {id: "update-tenant"}, {id: "patch-tenant"}, {id: "update-tenant-status"}, {id: "watch-tenant"},
		{id: "get-kubeconfig"}, {id: "get-talosconfig"}, {id: "get-boot-media"},
		{id: "get-tenant-versions", invalid: invalidRequest{query: "?tenant=none", status: 404, reason: "NotFound"}},
		{id: "create-node-group", body: groupBody("worker", 1)},
		{id: "list-node-groups"}, {id: "watch-node-groups"}, {id: "get-node-group"}, {id: "update-node-group"}, {id: "patch-node-group"},
		{id: "update-node-group-status"}, {id: "watch-node-group"},
		{id: "create-config-patch", body: patch},
		{id: "list-config-patches"}, {id: "watch-config-patches"}, {id: "get-config-patch"}, {id: "update-config-patch"},
		{id: "patch-config-patch"}, {id: "watch-config-patch"},
		{id: "register-machine", body: object{"spec": object{"managementAddress": "10.0.0.10"}}, invalid: invalidRequest{body: object{}, status: 400, reason: "BadRequest"}},
		{id: "discover-machines", body: object{"cidr": network}, invalid: invalidRequest{body: object{"cidr": "10.0.0.0/8"}, status: 400, reason: "BadRequest"}},
		{id: "list-machines", invalid: limit},
		{id: "watch-machines", invalid: follow},
		{id: "get-machine"}, {id: "update-machine"}, {id: "patch-machine"}, {id: "get-machine-config"}, {id: "watch-machine"},
		{id: "list-tenant-machines"}, {id: "watch-tenant-machines"}, {id: "get-tenant-machine"}, {id: "update-tenant-machine"},
		{id: "patch-tenant-machine"}, {id: "update-tenant-machine-status"}, {id: "get-tenant-machine-config"}, {id: "watch-tenant-machine"},
		{id: "get-machine-log"}, {id: "restart-machine"}, {id: "cancel-machine-restart"},
		{id: "update-machine-status"},
		{id: "list-providers", invalid: limit},
		{id: "watch-providers", invalid: follow},
		{id: "get-provider"}, {id: "watch-provider"},
		{id: "delete-machine", machine: free}, {id: "delete-tenant-machine", machine: worker},
		{id: "delete-config-patch"}, {id: "delete-node-group"}, {id: "delete-tenant"},
	}

	for _, schema := range p.rest.OpenAPI().Components.Schemas.Map() {
		schema.PrecomputeMessages() // otherwise required fields are not checked
	}
	operations := p.operations()
	for _, x := range cases {
		op := operations[x.id]
		if op == nil {
			t.Errorf("there is no operation %s", x.id)
			continue
		}
		delete(operations, x.id)
		id := cmp.Or(x.machine, machine)
		path := strings.NewReplacer("{name}", "prod", "{ng}", "prod-worker", "{patch}", "swap", "{id}", id, "{type}", "metal").Replace(op.Path)
		body := x.body
		switch op.Method {
		case http.MethodPut:
			body = p.get(strings.TrimSuffix(path, "/status")).Want(200).Object()
		case http.MethodPatch:
			body = object{"metadata": object{"labels": object{"seen": "yes"}}}
		}
		as := identity.Role(op.Extensions["x-access"].(string))
		send := func(path string, body any) *apitest.Response {
			if op.Method == http.MethodPatch {
				return p.As(as).Do(op.Method, path, body, "Content-Type", apitest.MergePatch)
			}
			return p.As(as).Do(op.Method, path, body)
		}
		p.checkDocumented(op, send(path, body))

		r := x.invalid
		if r.status != 0 {
			if r.body != nil {
				body = r.body
			}
			send(path+r.query, body).WantFailure(r.status, r.reason)
			continue
		}
		nowhere := strings.NewReplacer("{name}", "none", "{ng}", "none", "{patch}", "none", "{id}", "none", "{type}", "none").Replace(op.Path)
		if o, ok := body.(object); ok && op.Method == http.MethodPut {
			delete(o["metadata"].(object), "name")
		}
		send(nowhere, body).WantFailure(404, "NotFound")
	}
	for id, op := range operations {
		if op.Tags[0] != "Discovery" { // tested in package resource
			t.Errorf("operation %s has no test case", id)
		}
	}
}

// operations returns the OpenAPI operations by ID.
func (p *fixture) operations() map[string]*huma.Operation {
	all := map[string]*huma.Operation{}
	for _, item := range p.rest.OpenAPI().Paths {
		for _, op := range []*huma.Operation{item.Get, item.Put, item.Post, item.Patch, item.Delete} {
			if op != nil {
				all[op.OperationID] = op
			}
		}
	}
	return all
}

// checkDocumented validates a response against the OpenAPI document.
func (p *fixture) checkDocumented(op *huma.Operation, a *apitest.Response) {
	p.t.Helper()
	response := op.Responses[strconv.Itoa(a.Status)]
	if a.Status >= 300 || response == nil {
		p.t.Errorf("%s: %d %s", op.OperationID, a.Status, a.Body)
		return
	}
	kind, _, _ := strings.Cut(a.Header.Get("Content-Type"), ";")
	content := response.Content[kind]
	if content == nil {
		p.t.Errorf("%s: undocumented content type %q", op.OperationID, kind)
		return
	}
	if kind != "application/json" {
		return
	}
	var body any
	if err := json.Unmarshal(a.Body, &body); err != nil {
		p.t.Errorf("%s: %v", op.OperationID, err)
		return
	}
	var result huma.ValidateResult
	huma.Validate(p.rest.OpenAPI().Components.Schemas, content.Schema, huma.NewPathBuffer(nil, 0), huma.ModeReadFromServer, body, &result)
	for _, f := range result.Errors {
		p.t.Errorf("%s: response does not match the schema: %v", op.OperationID, f)
	}
}

// Typed clients send zero values for the fields that they have not set.
func TestZeroValuesAccepted(t *testing.T) {
	p := newFixture(t)
	const unset = `"uid":"","resourceVersion":0,"createdAt":"0001-01-01T00:00:00Z","updatedAt":"0001-01-01T00:00:00Z","deletionTimestamp":null,"finalizers":null,"annotations":null`
	p.post("/api/v1/tenants", `{"metadata":{"name":"prod","labels":null,`+unset+`},
		"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6","controlPlaneEndpoint":"","podNetwork":null,"serviceNetwork":null,
			"plugins":{"cni":{"type":"","version":"","values":""},"csi":{"type":""}},"configPatches":null},
		"status":{"phase":"","available":false,"ready":false,"apiReady":false,"controlPlaneReady":false,
			"machines":{"total":0,"healthy":0,"connected":0},"kubernetesVersion":"","talosVersion":""}}`).Want(201)
	p.post("/api/v1/tenants/prod/node-groups", `{"metadata":{"name":"","labels":{"rezuscloud.io/role":"worker"},`+unset+`},
		"spec":{"count":1,"providerClass":"metal","providerConfig":null,"talosVersion":"","configPatches":null},
		"status":{"phase":"","ready":false,"machines":{"total":0,"healthy":0,"connected":0}}}`).Want(201)
	p.post("/api/v1/tenants/prod/patches", `{"metadata":{"name":"swap","labels":null,`+unset+`},
		"spec":{"targetRole":"","patch":"machine:\n  sysctls:\n    vm.swappiness: \"1\"\n"}}`).Want(201)
}
