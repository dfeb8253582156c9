package rotation

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// pod returns the pod that "NAMESPACE/CONTROLLER-SUFFIX [unready|stopping|stuck]" describes. Its name is also its UID.
func pod(t *testing.T, description string, now time.Time) (p kubeprobe.Pod) {
	path, state, _ := strings.Cut(description, " ")
	namespace, name, _ := strings.Cut(path, "/")
	controller, _, _ := strings.Cut(name, "-")
	kind := "ReplicaSet"
	if controller == "job" {
		kind = "Job"
	}
	text := fmt.Sprintf(`{
		"metadata": {"namespace": %q, "name": %q, "uid": %[2]q, "ownerReferences": [{"kind": %q, "name": %q, "controller": true}]},
		"spec": {"serviceAccountName": "client", "volumes": [{}, {"projected": {"sources": [{"serviceAccountToken": {}}]}}]},
		"status": {"conditions": [{"type": "Ready", "status": "True", "reason": "x"}]}}`, namespace, name, kind, controller)
	if err := json.Unmarshal([]byte(text), &p); err != nil {
		t.Fatal(err)
	}
	switch state {
	case "unready":
		p.Status.Conditions = nil
	case "stopping":
		p.Metadata.DeletionTimestamp = &metav1.Time{Time: now}
	case "stuck":
		p.Metadata.DeletionTimestamp = &metav1.Time{Time: now.Add(-time.Hour)}
	}
	return p
}

func TestRestartOrder(t *testing.T) {
	for name, c := range map[string]struct {
		listed, live, evicted []string
		message               string // of the error; empty if no pod remains
	}{
		"one pod of each controller": {
			live: []string{"a/x-1", "a/x-2", "a/y-1", "a/job-1"}, evicted: []string{"x-1", "y-1"}, message: "3 left"},
		"kube-system first": {
			live: []string{"a/x-1", "kube-system/dns-1"}, evicted: []string{"dns-1"}, message: "2 left"},
		"an unready pod first": {
			live: []string{"a/x-1", "a/x-2 unready"}, evicted: []string{"x-2"}, message: "2 left"},
		"previous pod is stopping": {
			live: []string{"a/x-1 stopping", "a/x-2"}, message: "2 left"},
		"previous pod has just gone": {
			listed: []string{"a/x-1", "a/x-2"}, live: []string{"a/x-2"}, message: "1 left"},
		"replacement is not ready": {
			listed: []string{"a/x-2"}, live: []string{"a/x-2", "a/x-new unready"}, message: "a/x-new to be ready"},
		"replacement is ready": {
			listed: []string{"a/x-2"}, live: []string{"a/x-2", "a/x-new"}, evicted: []string{"x-2"}, message: "1 left"},
		"a budget holds up only its own pods": {
			live: []string{"kube-system/guarded-1", "a/x-1"}, evicted: []string{"x-1"}, message: "2 left"},
		"a budget is reported": {
			live: []string{"a/guarded-1"}, message: "cannot restart pod a/guarded-1"},
		"a pod on a dead machine is not waited for": {
			live: []string{"a/x-1 stuck"}},
	} {
		t.Run(name, func(t *testing.T) {
			now := time.Now()
			pods := func(descriptions []string) (list []kubeprobe.Pod) {
				for _, d := range descriptions {
					list = append(list, pod(t, d, now))
				}
				return list
			}
			if c.listed == nil {
				c.listed = c.live
			}
			var evicted []string
			err := planRestarts(apiClients(pods(c.listed)), pods(c.live), now).carryOut(func(p kubeprobe.Pod) error {
				if strings.HasPrefix(p.Metadata.Name, "guarded") {
					return errors.New("a budget forbids it")
				}
				evicted = append(evicted, p.Metadata.Name)
				return nil
			})
			if !slices.Equal(evicted, c.evicted) || (err == nil) != (c.message == "") || !strings.Contains(fmt.Sprint(err), c.message) {
				t.Errorf("evicted %q with the error %v, want %q and %q", evicted, err, c.evicted, c.message)
			}
		})
	}
}
