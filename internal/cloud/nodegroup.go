package cloud

import (
	"encoding/json"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// NodeGroup is a stored node group, named "<tenant>/<name>".
type NodeGroup = store.Resource[cloudv1.NodeGroupSpec, cloudv1.NodeGroupStatus]

// NodeGroups accesses stored node groups. The index "address" holds the canonical machine addresses
// in a group's providerConfig, and its static addresses.
var NodeGroups = store.Type[cloudv1.NodeGroupSpec, cloudv1.NodeGroupStatus]{Kind: store.Kind{
	Name: "nodegroup", Version: 1,
	Indexes: map[string]func(*store.Object) []string{"address": addressIndex},
}}

func addressIndex(o *store.Object) []string {
	var spec struct {
		ProviderConfig json.RawMessage           `json:"providerConfig"`
		Machines       []cloudv1.MachineSettings `json:"machines"`
	}
	if json.Unmarshal(o.Spec, &spec) != nil {
		return nil
	}
	addrs, _ := ConfigAddresses(spec.ProviderConfig, nil)
	for _, e := range spec.Machines {
		if host := StaticHost(e); host != "" {
			addrs = append(addrs, cloudv1.MachineAddress{Host: host, Port: cloudv1.DefaultTalosPort})
		}
	}
	out := make([]string, len(addrs))
	for i, a := range addrs {
		out[i] = a.String()
	}
	return out
}

// SplitName is the inverse of [SubName].
func SplitName(stored string) (tenant, name string) {
	tenant, name, _ = strings.Cut(stored, "/")
	return tenant, name
}

// SubName returns the stored name of an object that belongs to a tenant.
func SubName(tenant, name string) string { return tenant + "/" + name }
