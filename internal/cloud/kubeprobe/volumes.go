package kubeprobe

import (
	"context"
	"slices"
)

const labelHostname = "kubernetes.io/hostname"

// PersistentVolume holds the fields of a Kubernetes PersistentVolume that say where its data is.
type PersistentVolume struct {
	Metadata struct{ Name string }
	Spec     struct {
		CSI          struct{ Driver string }
		NodeAffinity struct {
			Required struct{ NodeSelectorTerms []NodeSelectorTerm }
		}
	}
}

// NodeSelectorTerm selects the Nodes that match all of its expressions.
type NodeSelectorTerm struct {
	MatchExpressions []struct {
		Key, Operator string
		Values        []string
	}
}

// excludes reports whether t requires a label of n to have another value. It ignores other kinds of expressions.
func (t NodeSelectorTerm) excludes(n *Node) bool {
	for _, e := range t.MatchExpressions {
		value, known := n.Metadata.Labels[e.Key]
		// Other labels may have changed since the volume was created.
		identifiesNode := e.Key == labelHostname || value == n.Metadata.Name
		if known && identifiesNode && e.Operator == "In" && !slices.Contains(e.Values, value) {
			return true
		}
	}
	return false
}

// MayBeOn reports true unless the node affinity of v names only other Nodes than n. It reports true if n is nil.
func (v PersistentVolume) MayBeOn(n *Node) bool {
	terms := v.Spec.NodeAffinity.Required.NodeSelectorTerms
	return n == nil || len(terms) == 0 || slices.ContainsFunc(terms, func(t NodeSelectorTerm) bool { return !t.excludes(n) })
}

// PersistentVolumes returns all PersistentVolumes.
func (c *Client) PersistentVolumes(ctx context.Context) ([]PersistentVolume, error) {
	var list struct{ Items []PersistentVolume }
	err := c.get(ctx, "/api/v1/persistentvolumes", &list)
	return list.Items, err
}
