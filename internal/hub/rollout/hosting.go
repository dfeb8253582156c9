package rollout

import (
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// replicaQuery matches the streams that are or were replicas, and whose name starts with prefix.
func replicaQuery(prefix string) store.Query {
	selector, _ := labels.Parse(hub.LabelReplica) // cannot fail
	return store.Query{Kind: hub.Streams.Kind.Name, Prefix: prefix, Selector: selector}
}

// countReplicas returns the number of replicas of each node, among the streams whose name starts with prefix.
func countReplicas(r store.Reader, prefix string) (map[string]int, error) {
	streams, _, err := hub.Streams.List(r, replicaQuery(prefix))
	if err != nil {
		return nil, fmt.Errorf("list replicas: %w", err)
	}
	loads := map[string]int{}
	for _, s := range streams {
		if s.Spec.Replica.Active() {
			node, _, _ := strings.Cut(s.Name, "/")
			loads[node]++
		}
	}
	return loads, nil
}

// loadHosting sets [Node.Hosting] if one of the stream's rollouts has replicas.
func (c *Controller) loadHosting(r store.Reader, stream string, rollouts []*hub.Rollout, nodes []*Node) error {
	engines := map[string]string{}
	for _, rollout := range rollouts {
		if rollout.Spec.Stream != stream || rollout.Spec.Replicas == nil {
			continue
		}
		for _, version := range []string{rollout.Spec.ConfigVersion, rollout.Status.Stable.ConfigVersion} {
			if version == "" {
				continue
			}
			config, err := hub.Configs.Get(r, version)
			if err != nil {
				return fmt.Errorf("read config version %s: %w", version, err)
			}
			engines[version] = string(config.Spec.Engine)
		}
	}
	if len(engines) == 0 {
		return nil
	}
	loads, err := countReplicas(r, "")
	if err != nil {
		return err
	}
	for _, n := range nodes {
		n.Hosting = Hosting{
			Load: loads[n.Name], Backlog: c.Backlog(n.Name, stream),
			Lease: c.Leases.Activity(n.Name, stream), LeasesRecoveredAt: c.Leases.RecoveredAt(),
		}
		for version, engine := range engines {
			if !slices.Contains(n.Status.Capabilities, engine) {
				n.Hosting.Unsupported = append(n.Hosting.Unsupported, version)
			}
		}
	}
	return nil
}

// loadChanged reports whether step places a replica on a node whose load has changed since the plan was
// made. Rollouts that are decided at the same time would otherwise all choose the same node.
func loadChanged(r store.Reader, step Step) (bool, error) {
	if !step.Places {
		return false, nil
	}
	loads, err := countReplicas(r, step.Node.Name+"/")
	return loads[step.Node.Name] != step.Node.Hosting.Load, err
}
