package server_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// estate is a server with the tenant prod. Its node groups cp and w each have one machine, cp-0 and
// w-0, whose VMs and reserved addresses have the same names.
type estate struct {
	*testing.T
	server *servertest.Server
	uid    string // of the tenant
}

func newEstate(t *testing.T) *estate {
	e := &estate{T: t, server: servertest.New(t)}
	var tenant cloudv1.Tenant
	e.decode(e.do(201, "POST", "tenants", `{"metadata":{"name":"prod"},"spec":{"kubernetesVersion":"1.35.0"}}`), &tenant)
	e.uid = tenant.Metadata.UID
	e.addGroup("cp", cloudv1.RoleControlPlane, "192.0.2.1")
	e.addGroup("w", cloudv1.RoleWorker, "192.0.2.2")
	servertest.Put(t, e.server, cloud.EtcdSnapshots, "prod/daily", func(s *cloud.EtcdSnapshot) {
		s.Labels = map[string]string{cloudv1.LabelTenant: "prod"}
	})
	servertest.Put(t, e.server, cloud.ConfigPatches, "prod/disk", func(p *cloud.ConfigPatch) {
		p.Labels = map[string]string{cloudv1.LabelTenant: "prod"}
		p.Spec.TargetMachine = "w-0"
		p.Spec.Patch = "machine: {nodeLabels: {a: b}}"
	})
	return e
}

func (e *estate) addGroup(name string, role cloudv1.Role, address string) {
	e.do(201, "POST", "tenants/prod/node-groups", fmt.Sprintf(
		`{"metadata":{"name":%q,"labels":{%q:%q}},"spec":{"providerClass":"atlas","count":1,"providerConfig":{"image":"talos"}}}`,
		name, cloudv1.LabelRole, role))
	tags := map[string]string{
		cloudv1.LabelTenant: "prod", cloudv1.LabelNodeGroup: name, cloudv1.LabelRole: string(role), atlasv1.LabelOwner: e.uid,
	}
	servertest.Put(e, e.server, cloud.Machines, name+"-0", func(m *cloud.Machine) {
		m.Labels = tags
		m.Annotations = map[string]string{cloudv1.AnnotationSlot: "0", cluster.AnnotationOrigin: cluster.OriginProvider}
		m.Finalizers = []string{cloudv1.FinalizerTeardown}
		m.Spec.ManagementAddress = address + ":50000"
	})
	servertest.Put(e, e.server, atlas.ReservedAddresses, name+"-0", func(a *atlas.ReservedAddress) {
		a.Labels = tags
		a.Spec.Address = netip.MustParseAddr(address)
	})
	servertest.Put(e, e.server, atlas.VMs, name+"-0", func(vm *atlas.VM) {
		vm.Labels = tags
		vm.Status.PublicIPv4 = netip.MustParseAddr(address)
	})
}

func (e *estate) do(status int, method, path, body string, contains ...string) []byte {
	e.Helper()
	header := []string{"Authorization", "Bearer " + e.server.Token}
	if method == http.MethodPatch {
		header = append(header, "Content-Type", apitest.MergePatch)
	}
	c := apitest.Client{T: e.T, Handler: e.server.Handler}
	return c.Do(method, "/api/v1/"+path, body, header...).Want(status).WantBody(contains...).Body
}

func (e *estate) decode(body []byte, into any) {
	e.Helper()
	if err := json.Unmarshal(body, into); err != nil {
		e.Fatal(err)
	}
}

// protect sets or lifts the protection of the object with the given stored kind and name.
func (e *estate) protect(kind store.Kind, name string, protected bool) {
	e.Helper()
	raw := store.Type[json.RawMessage, json.RawMessage]{Kind: kind}
	servertest.Put(e, e.server, raw, name, func(o *store.Resource[json.RawMessage, json.RawMessage]) {
		o.Annotations = labels.Merge(o.Annotations, labels.Set{meta.AnnotationProtected: strconv.FormatBool(protected)})
	})
}

func TestDeletionPreviewsAndProtection(t *testing.T) {
	t.Parallel()
	e := newEstate(t)
	kinds := map[string]store.Kind{
		"Tenant": cloud.Tenants.Kind, "NodeGroup": cloud.NodeGroups.Kind, "ConfigPatch": cloud.ConfigPatches.Kind,
		"EtcdSnapshot": cloud.EtcdSnapshots.Kind, "Machine": cloud.Machines.Kind,
		"VirtualMachine": atlas.VMs.Kind, "ReservedAddress": atlas.ReservedAddresses.Kind,
	}
	const (
		worker       = "wipe Machine prod/w-0, delete-disk VirtualMachine w-0, delete ReservedAddress w-0, delete ConfigPatch prod/disk"
		controlPlane = "wipe Machine prod/cp-0, delete-disk VirtualMachine cp-0, delete ReservedAddress cp-0"
		records      = "delete Tenant prod, delete NodeGroup prod/cp, delete NodeGroup prod/w, delete EtcdSnapshot prod/daily"
	)
	for request, list := range map[string]string{
		"tenants/prod/machines/w-0?":           worker,
		"tenants/prod/machines/w-0?force=true": worker,
		"tenants/prod/node-groups/w?":          worker + ", delete NodeGroup prod/w",
		"tenants/prod?":                        worker + ", " + controlPlane + ", " + records,
		"tenants/prod?keepCluster=true":        records + ", delete ConfigPatch prod/disk, abandon Machine prod/cp-0, abandon Machine prod/w-0",
	} {
		var preview meta.Object
		e.decode(e.do(200, "DELETE", request+"&dryRun=true", ""), &preview)
		var got []string
		for _, c := range preview.DryRun.Consequences {
			got = append(got, string(c.Effect)+" "+c.Object())
			// Protecting any of the objects stops the real request.
			name := c.Name
			if c.Parent != "" && c.Kind != "Machine" {
				name = cloud.SubName(c.Parent, c.Name)
			}
			e.protect(kinds[c.Kind], name, true)
			e.do(409, "DELETE", request, "", c.DisplayObject()+" is protected")
			e.protect(kinds[c.Kind], name, false)
		}
		want := strings.Split(list, ", ")
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("DELETE %s:\n got %q\nwant %q", request, got, want)
		}
	}
	e.protect(atlas.VMs.Kind, "cp-0", true)
	e.do(200, "DELETE", "tenants/prod/node-groups/w", "")
}

func TestScaleDownRespectsProtection(t *testing.T) {
	t.Parallel()
	e := newEstate(t)
	const group, scaleDown = "tenants/prod/node-groups/w", `{"spec":{"count":0}}`
	e.do(200, "PATCH", group+"?dryRun=true", scaleDown, `"effect":"delete-disk","kind":"VirtualMachine","name":"w-0"`)
	for _, kind := range []store.Kind{cloud.Machines.Kind, atlas.VMs.Kind} {
		e.protect(kind, "w-0", true)
		e.do(409, "PATCH", group, scaleDown, "w-0 is protected")
		e.protect(kind, "w-0", false)
	}
	e.do(200, "PATCH", group, scaleDown)
}

func TestForcedHostRemovalRespectsProtection(t *testing.T) {
	t.Parallel()
	e := &estate{T: t, server: servertest.New(t)}
	servertest.Put(t, e.server, atlas.Hosts, "h1", func(*atlas.Host) {})
	servertest.Put(t, e.server, atlas.VMs, "db", func(vm *atlas.VM) {
		vm.Status.Host = "h1"
		vm.Status.Reservations = []atlasv1.Reservation{{Host: "h1"}}
	})
	e.do(200, "DELETE", "hosts/h1?force=true&dryRun=true", "", `"effect":"abandon","kind":"VirtualMachine","name":"db"`)
	e.protect(atlas.VMs.Kind, "db", true)
	e.do(409, "DELETE", "hosts/h1?force=true", "", "VirtualMachine db is protected")
}

func TestIdentityKindsAndProtection(t *testing.T) {
	t.Parallel()
	e := &estate{T: t, server: servertest.New(t)}
	const metadata = `"metadata":{"name":"ada","annotations":{"freehold.dev/protected":"true"}}`
	e.do(201, "POST", "users", `{`+metadata+`,"spec":{"role":"view","password":"`+servertest.Password+`"}}`)
	e.do(409, "DELETE", "users/ada", "", "User ada is protected")
	// A protected token could never be revoked.
	e.do(400, "POST", "users/ada/tokens", `{`+metadata+`}`, "could never be removed")
}

func TestOnlyItsTenantDeletesAVM(t *testing.T) {
	t.Parallel()
	e := newEstate(t)
	for _, path := range []string{"virtual-machines/cp-0", "reserved-addresses/cp-0"} {
		e.do(409, "DELETE", path, "", `belongs to tenant \"prod\"`, "freehold delete machine cp-0")
	}
	run := apitest.Client{T: t, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		server.ServeRun(e.server.Server, w, r, "prod", e.uid)
	})}
	e.protect(atlas.VMs.Kind, "w-0", true)
	run.Do("DELETE", "/api/v1/virtual-machines/w-0", "").Want(409)
	e.protect(atlas.VMs.Kind, "w-0", false)
	run.Do("DELETE", "/api/v1/virtual-machines/w-0", "").Want(200)

	t.Log("a leftover without a machine can be disowned")
	servertest.Remove(t, e.server, cloud.Machines, "w-0")
	e.do(409, "DELETE", "reserved-addresses/w-0", "", "remove its label "+atlasv1.LabelOwner)
	e.do(200, "PATCH", "reserved-addresses/w-0", `{"metadata":{"labels":{"`+atlasv1.LabelOwner+`":null}}}`)
	e.do(200, "DELETE", "reserved-addresses/w-0?dryRun=true", "")

	t.Log("a later tenant of the same name is not the owner")
	servertest.Remove(t, e.server, cloud.Tenants, "prod")
	servertest.Put(t, e.server, cloud.Tenants, "prod", func(*cloud.Tenant) {})
	e.do(200, "DELETE", "virtual-machines/cp-0", "")
}

func TestNodeOfAVMIsDeletedOnlyByForce(t *testing.T) {
	t.Parallel()
	e := &estate{T: t, server: servertest.New(t)}
	servertest.Put(t, e.server, atlas.VMs, "edge", func(vm *atlas.VM) {
		vm.Spec.StreamNode = true
		vm.Finalizers = []string{atlasv1.Finalizer}
	})
	var vm atlasv1.VirtualMachine
	e.decode(e.do(200, "DELETE", "virtual-machines/edge?dryRun=true", "", `"effect":"delete","kind":"Node","name":"edge"`), &vm)
	e.do(201, "POST", "nodes", `{"node_id":"edge"}`)
	servertest.Put(t, e.server, hub.Nodes, "edge", func(n *hub.Node) {
		n.Annotations = map[string]string{"freehold.dev/vm-uid": vm.Metadata.UID}
	})
	e.do(409, "DELETE", "nodes/edge", "", "belongs to virtual machine")
	protect := func(value string) {
		servertest.Put(t, e.server, hub.Nodes, "edge", func(n *hub.Node) { n.Annotations[meta.AnnotationProtected] = value })
	}
	protect("true")
	e.do(409, "DELETE", "virtual-machines/edge", "", "Node edge is protected")
	protect("false")
	e.do(202, "DELETE", "nodes/edge?force=true", "")
}

func TestVMWithABacklogIsDeletedOnlyByForce(t *testing.T) {
	t.Parallel()
	e := &estate{T: t, server: servertest.New(t)}
	servertest.Put(t, e.server, atlas.VMs, "edge", func(vm *atlas.VM) {
		vm.Spec.StreamNode = true
		vm.Finalizers = []string{atlasv1.Finalizer}
	})
	e.do(201, "POST", "nodes", `{"node_id":"edge"}`)
	for _, name := range []string{"edge/logs", "edge/orders"} {
		servertest.Put(t, e.server, hub.Streams, name, func(s *hub.Stream) {
			s.Status.Observed = &hubv1.Observed{State: hubv1.StateStopped, Conditions: []hubv1.StreamCondition{{Type: hubv1.ConditionDeadLetters}}}
		})
	}
	e.do(409, "DELETE", "virtual-machines/edge", "", "stream edge/logs has", "stream edge/orders has")
	e.do(200, "DELETE", "virtual-machines/edge?force=true&dryRun=true", "", "erased: stream edge/logs has")
	e.do(200, "DELETE", "virtual-machines/edge?force=true", "")
}

func TestProtectedMachineKeepsItsVM(t *testing.T) {
	t.Parallel()
	e := newEstate(t)
	servertest.Put(t, e.server, atlas.Hosts, "h1", func(*atlas.Host) {})
	servertest.Put(t, e.server, atlas.VMs, "w-0", func(vm *atlas.VM) {
		delete(vm.Labels, atlasv1.LabelOwner)
		vm.Status.Host = "h1"
		vm.Status.Reservations = []atlasv1.Reservation{{Host: "h1"}}
	})
	e.protect(cloud.Machines.Kind, "w-0", true)
	e.do(409, "DELETE", "hosts/h1?force=true", "", "Machine prod/w-0 is protected")
	e.do(409, "DELETE", "virtual-machines/w-0", "", "machine w-0, which is protected")
	e.protect(cloud.Machines.Kind, "w-0", false)
	e.do(200, "DELETE", "virtual-machines/w-0", "")

	t.Log("a bridged VM is recognized by its MAC address")
	servertest.Put(t, e.server, atlas.VMs, "bridged", func(vm *atlas.VM) {
		vm.Spec.Network = atlasv1.RoutedNetwork{Name: atlasv1.NoRoutedNetwork}
		vm.Spec.Hostname = "bridged"
		vm.Spec.NICs = []atlasv1.NIC{{Network: "lan"}}
		vm.Status.NICs = []atlasv1.NICStatus{{Network: "lan", MAC: "02:00:00:00:00:0a"}}
	})
	servertest.Put(t, e.server, cloud.Machines, "w-0", func(m *cloud.Machine) { m.Status.Hardware.MACAddresses = []string{"02:00:00:00:00:0A"} })
	e.protect(cloud.Machines.Kind, "w-0", true)
	e.do(409, "DELETE", "virtual-machines/bridged", "", "machine w-0, which is protected")
	e.do(400, "PATCH", "virtual-machines/bridged", `{"spec":{"nics":null}}`, "remove the machine first")
	e.do(200, "PATCH", "virtual-machines/bridged", `{"spec":{"nics":[{"network":"lan"},{"network":"lan"}]}}`)
}

func TestProtectedTenantKeepsItsControlPlane(t *testing.T) {
	t.Parallel()
	e := newEstate(t)
	e.protect(cloud.Tenants.Kind, "prod", true)
	e.do(200, "DELETE", "tenants/prod/node-groups/w", "")
	e.do(409, "DELETE", "tenants/prod/node-groups/cp", "", "which is protected")
}
