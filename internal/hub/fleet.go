package hub

import (
	"encoding/json"
	"maps"
	"slices"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// IndexTokenHash finds a node token by the hash of its secret.
const IndexTokenHash = "hash"

// NodeTokens is the store type of node tokens. The stored status.token is the hash of the secret.
var NodeTokens = store.Type[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus]{Kind: store.Kind{
	Name: "nodetoken",
	Indexes: map[string]func(*store.Object) []string{IndexTokenHash: func(o *store.Object) []string {
		var status struct{ Token string }
		_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
		return []string{status.Token}
	}},
}}

// Holdings records which secrets and fleet variables a node has. It contains no values.
type Holdings struct {
	// Credential, Boot and Seq identify the request that reported Held.
	Credential string              `json:"credential"`
	Boot       Boot                `json:"boot"`
	Seq        int64               `json:"seq"`
	Held       []agentv1.HeldValue `json:"held,omitempty"`
	// Sent lists the versions that this database has sent to the node, and that the node may have.
	Sent []string `json:"sent,omitempty"`
	// Tag identifies the values that the node should have had at the time of the request. Unsettled
	// means that it had changes to make.
	Tag       string `json:"tag,omitempty"`
	Unsettled bool   `json:"unsettled,omitempty"`
	// Restored means that Held comes from a backup.
	Restored bool `json:"restored,omitempty"`
}

// NodeHoldings is the store type of holdings, which are named by node UID and stored as the status.
var NodeHoldings = store.Type[struct{}, Holdings]{Kind: store.Kind{Name: "hubholdings", Version: 1}}

// UnconfirmedLabels returns the sorted keys of the labels that only the node's agent has set.
func UnconfirmedLabels(n *Node) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(n.Status.AgentLabels)), func(key string) bool {
		_, confirmed := n.Labels[key]
		return confirmed
	})
}
