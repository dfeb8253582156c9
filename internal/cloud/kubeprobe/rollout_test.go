package kubeprobe

import (
	"testing"

	"sigs.k8s.io/yaml"
)

func testRollouts[T any](t *testing.T, check func(*T) error, complete map[string]bool) {
	t.Helper()
	for text, want := range complete {
		var object T
		if err := yaml.UnmarshalStrict([]byte(text), &object); err != nil {
			t.Fatal(err)
		}
		if err := check(&object); (err == nil) != want {
			t.Errorf("%T %s: got %v, want complete: %t", object, text, err, want)
		}
	}
}

func TestRolloutCompletion(t *testing.T) {
	testRollouts(t, checkDaemonSet, map[string]bool{
		"{metadata: {generation: 2}, status: {observedGeneration: 1}}":                         false,
		"status: {desiredNumberScheduled: 2, updatedNumberScheduled: 1}":                       false,
		"status: {desiredNumberScheduled: 2, updatedNumberScheduled: 2, numberUnavailable: 1}": false,
		"status: {desiredNumberScheduled: 2, updatedNumberScheduled: 2}":                       true,
		"{spec: {updateStrategy: {type: OnDelete}}, status: {desiredNumberScheduled: 2}}":      true,
	})
	testRollouts(t, checkDeployment, map[string]bool{
		"{metadata: {generation: 2}, status: {observedGeneration: 1}}":      false,
		"status: {replicas: 3, updatedReplicas: 2}":                         false,
		"status: {replicas: 2, updatedReplicas: 2, unavailableReplicas: 1}": false,
		"status: {replicas: 2, updatedReplicas: 2}":                         true,
		"{spec: {paused: true}, status: {replicas: 2}}":                     true,
	})
}
