package hub

import (
	"fmt"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
)

func TestDrainWaitsForReplacement(t *testing.T) {
	placed := func(name, node string, state hubv1.PlacementState) (r hubv1.Rollout) {
		r.Metadata.Name = name
		r.Status.Replicas = &hubv1.RolloutReplicas{Desired: 1, Placements: []hubv1.ReplicaPlacement{{Node: node, State: state}}}
		if state == hubv1.PlacementRunning {
			r.Status.Replicas.Running = 1
		}
		return r
	}
	unrelated := placed("other", "c", hubv1.PlacementFailed)
	moved := rolloutsOn([]hubv1.Rollout{unrelated, placed("r", "a", hubv1.PlacementRunning)}, "a")
	for state, want := range map[hubv1.PlacementState]string{
		hubv1.PlacementStarting: `node b: starting", <nil>`,
		hubv1.PlacementFailed:   `"", rollout r has left node a, but its replica on node b failed`,
		hubv1.PlacementRunning:  `"", <nil>`,
	} {
		waiting, err := replacementProgress([]hubv1.Rollout{unrelated, placed("r", "b", state)}, moved, "a")
		if got := fmt.Sprintf("%q, %v", waiting, err); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", state, got, want)
		}
	}
}
