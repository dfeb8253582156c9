package addons

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"time"

	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
)

func TestAssess(t *testing.T) {
	for _, c := range []struct{ apiVersion, kind, object, want string }{
		{"apps/v1", "Deployment", `{metadata: {generation: 2}, status: {observedGeneration: 1, availableReplicas: 1}}`, "not seen"},
		{"apps/v1", "Deployment", `status: {conditions: [{type: ReplicaFailure, status: "True", message: forbidden}]}`, "forbidden"},
		{"apps/v1", "DaemonSet", `status: {desiredNumberScheduled: 3, numberAvailable: 2}`, "2 of 3"},
		{"apps/v1", "DaemonSet", `status: {desiredNumberScheduled: 3, numberAvailable: 3, updatedNumberScheduled: 1}`, "2 of its pods"},
		{"apps/v1", "DaemonSet", `{spec: {updateStrategy: {type: OnDelete}}, status: {desiredNumberScheduled: 1, numberAvailable: 1}}`, ""},
		{"apps/v1", "StatefulSet", `{spec: {updateStrategy: {rollingUpdate: {partition: 1}}}, status: {replicas: 1, availableReplicas: 1}}`, ""},
		{"apps/v1", "ReplicaSet", `{spec: {replicas: 2}, status: {replicas: 2, availableReplicas: 1}}`, "1 of 2"},
		{"apps/v1", "ReplicaSet", `status: {replicas: 1, availableReplicas: 1}`, ""},
		{"batch/v1", "Job", `status: {conditions: [{type: Failed, status: "True", reason: DeadlineExceeded}]}`, "DeadlineExceeded"},
		{"v1", "Service", `spec: {type: LoadBalancer}`, "no load balancer"},
		{"v1", "Service", `{spec: {type: LoadBalancer}, status: {loadBalancer: {ingress: [{ip: 10.0.0.1}]}}}`, ""},
		{"a.test/v1", "Issuer", `status: {conditions: [{type: Ready, status: "False", message: no key}]}`, "no key"},
		{"a.test/v1", "Issuer", `{metadata: {generation: 2}, status: {conditions: [{type: Ready, status: "True", observedGeneration: 1}]}}`, "not seen"},
		{"a.test/v1", "Issuer", `{metadata: {generation: 2}, status: {conditions: [{type: Available, status: "False"}, {type: Ready, status: "True"}]}}`, ""},
		{"a.test/v1", "Prometheus", `status: {conditions: [{type: Available, status: Degraded}]}`, "not available"},
		{"a.test/v1", "Gateway", `status: {conditions: [{type: Programmed, status: Unknown, message: no controller}]}`, "no controller"},
		{"a.test/v1", "Kafka", `status: {conditions: [{type: NotReady, status: "True", message: no brokers}]}`, "no brokers"},
		{"a.test/v1", "Kafka", `status: {conditions: [{type: Degraded, status: "True"}, {type: Ready, status: "True"}]}`, ""},
		{"a.test/v1", "Pool", `status: {phase: Failure, conditions: [{type: Progressing, status: "False"}]}`, "phase is Failure"},
		{"a.test/v1", "Pool", `status: {phase: Connected, conditions: [{type: Progressing, status: "True"}, {type: Degraded, status: "False"}]}`, ""},
		{"v1", "Pod", `{spec: {restartPolicy: Always}, status: {phase: Succeeded}}`, "has stopped"},
		{"v1", "Pod", `{spec: {restartPolicy: Never}, status: {phase: Succeeded}}`, ""},
		{"a.test/v1", "Deployment", `{}`, ""},
	} {
		var o liveObject
		if err := yaml.Unmarshal([]byte(c.object), &o); err != nil {
			t.Fatal(err)
		}
		got, _ := assess(addon.Ref{APIVersion: c.apiVersion, Kind: c.kind}, &o)
		if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s %s: got %q, want %q", c.kind, c.object, got, c.want)
		}
	}
}

func TestOverdueChangeFails(t *testing.T) {
	p := progress{release: &release{Spec: "a"}, err: errors.New("slow\n\x1b[2J")}
	for age, want := range map[time.Duration]cloudv1.AddonState{time.Minute: cloudv1.AddonProgressing, time.Hour: cloudv1.AddonFailed} {
		if got := p.status(p.release.StartedAt.Add(age)); got.State != want || got.Message != "slow [2J" {
			t.Errorf("after %s: %+v, want %s", age, got, want)
		}
	}
}

func TestHostileResponsesAreRejected(t *testing.T) {
	if json.Unmarshal([]byte(`{"items":[`+strings.Repeat("{},", maxItems)+`{}]}`), new(list[struct{}])) == nil {
		t.Error("a list beyond the limit was decoded")
	}
	if decompress(compress(fields{"spec": strings.Repeat("a", maxIndexBytes)}), maxIndexBytes, new(release)) == nil {
		t.Error("an index beyond the limit was decompressed")
	}
	if _, err := (&release{Entries: make([]addon.Entry, 2), bodies: compress([]fields{{}})}).decodeBodies(); err == nil {
		t.Error("a release with too few objects was decoded")
	}
}
