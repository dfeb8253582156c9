// Package clustertest builds in-memory snapshots for tests.
package clustertest

import (
	"fmt"
	"strconv"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// Now is the current time in tests that use Machine.
var Now = time.Date(2026, 5, 28, 12, 0, 0, 0, time.UTC)

// Machine returns machine number n of a group. A letter selects its state as of Now:
//
//	r ready   c configuring   i in maintenance mode   m never probed
//	g deleted   x in stage removing
//	s disconnected for 59s   u disconnected for 60s
func Machine(n int, group string, role cloudv1.Role, state rune) *cloud.Machine {
	m := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: fmt.Sprintf("10.0.0.%d:50000", n)}}
	m.Name = fmt.Sprintf("m%02d", n)
	m.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelNodeGroup: group, cloudv1.LabelRole: string(role)}
	ready := cloudv1.MachineStatus{
		Connected: true, Ready: true, Stage: cloudv1.StageReady, Role: role, TalosVersion: "1.12.6", KubernetesVersion: "1.35.0",
		Network: cloudv1.Network{Hostname: "node-" + m.Name, Addresses: []string{fmt.Sprintf("10.0.0.%d", n)}},
	}
	disconnect := func(d time.Duration) {
		at := Now.Add(-d)
		m.Status = ready
		m.Status.Connected = false
		m.Status.DisconnectedAt = &at
		m.Status.LastError = "timed out"
	}
	switch state {
	case 'r', 'g', 'x':
		m.Status = ready
	case 'c':
		m.Status = ready
		m.Status.Ready, m.Status.Stage = false, cloudv1.StageConfiguring
	case 'i':
		m.Status = cloudv1.MachineStatus{Connected: true, Maintenance: true, Stage: cloudv1.StageInitializing}
	case 's':
		disconnect(59 * time.Second)
	case 'u':
		disconnect(60 * time.Second)
	}
	switch state {
	case 'g':
		m.DeletionTimestamp = &Now
	case 'x':
		m.Status.Stage = cloudv1.StageRemoving
	}
	return m
}

// Builder is a snapshot under construction. Its methods modify it in place and return it.
type Builder struct{ *cluster.Snapshot }

// New returns an empty tenant named prod.
func New() Builder {
	t := &cloud.Tenant{Spec: cloudv1.TenantSpec{KubernetesVersion: "1.35.0", TalosVersion: "1.12.6"}}
	t.Name, t.UID = "prod", "uid-prod"
	return Builder{&cluster.Snapshot{Tenant: t, Apply: &apply.Record{UID: t.UID, Tenant: "prod"}}}
}

// Full returns a tenant that exercises every part of the rendered configuration.
func Full() Builder {
	s := New().With("cp", cloudv1.RoleControlPlane, 3, 0, 1, 2).With("w", cloudv1.RoleWorker, 2, 0, 10)
	s.Tenant.Spec.PodNetwork = []string{"10.244.0.0/16"}
	s.Tenant.Spec.ServiceNetwork = []string{"10.96.0.0/12"}
	s.Tenant.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: "machine:\n  sysctls:\n    a: \"${evil} %{if true}<&>\"\n"}}
	s.Groups[1].Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "b", Patch: "machine: {}\n"}}
	s.Groups[1].Spec.TalosVersion = "1.12.5"
	s.At("w-10").Spec.ManagementAddress = "[fd00::a]:50001"
	s.Bootstrap.Slot, s.Endpoint.URL = "cp-0", "https://10.0.1.0:6443"
	return s
}

// With adds a node group, with a connected machine at each slot index.
func (s Builder) With(name string, role cloudv1.Role, count int, indices ...int) Builder {
	g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: count, ProviderClass: "metal"}}
	g.Name = cloud.SubName("prod", name)
	g.Labels = map[string]string{cloudv1.LabelRole: string(role)}
	s.Groups = append(s.Groups, g)
	for _, i := range indices {
		m := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: "10.0." + strconv.Itoa(len(s.Groups)) + "." + strconv.Itoa(i)}}
		m.Name = "m-" + name + "-" + strconv.Itoa(i)
		m.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelNodeGroup: name, cloudv1.LabelRole: string(role)}
		m.Annotations = map[string]string{cloudv1.AnnotationSlot: strconv.Itoa(i)}
		m.Status.Connected, m.Status.Ready = true, true
		s.Machines = append(s.Machines, m)
	}
	return s
}

// Deleting marks the machine in a slot as deleted.
func (s Builder) Deleting(slot string) Builder {
	at := time.Unix(0, 0)
	s.At(slot).DeletionTimestamp = &at
	return s
}

// Annotated marks the machine in a slot to be removed first on scale-down.
func (s Builder) Annotated(slot string) Builder {
	s.At(slot).Annotations[cloudv1.AnnotationDeleteMachine] = "true"
	return s
}

// Removing adds slots to the removal list.
func (s Builder) Removing(slots ...string) Builder {
	for _, slot := range slots {
		s.Removals.Entries = append(s.Removals.Entries, cluster.Removal{Slot: slot, Machine: "m-" + slot})
	}
	return s
}

// InCloud turns all machines of s into OpenStack instances.
func InCloud(s Builder) Builder {
	for _, g := range s.Groups {
		g.Spec.ProviderClass = "openstack"
		g.Spec.ProviderConfig = []byte(`{"image":"i","flavor":"f","network":"n"}`)
	}
	for _, m := range s.Machines {
		m.Annotations[cluster.AnnotationOrigin] = cluster.OriginProvider
		s.Apply.Provisioned = append(s.Apply.Provisioned, apply.ProvisionedMachine{Slot: cluster.Slot(m), ID: m.Name, Address: m.Spec.ManagementAddress})
	}
	return s
}
