//go:build integration && soak

package talos

import (
	"context"
	"net/http"
	"os"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/workload"
)

// publishRecordsImage adds the image "records" to the registry. Call it before any machine boots.
func (l *lab) publishRecordsImage() {
	source, err := os.Getwd()
	pathtest.Must(l.t, err)
	l.run("CGO_ENABLED=0 go -C %q build -ldflags=-s -o %q ../../internal/testkit/workload/recordsd", source, l.path("recordsd"))
	l.publishImage("records", l.path("recordsd"))
}

// statefulSet is the workload of testdata/statefulset.yaml, and its client.
type statefulSet struct {
	*lab
	url, volume string
	client      *workload.Client
}

// startStatefulSet runs the workload on the given node, and writes to it until finish is called.
func (l *lab) startStatefulSet(node string) *statefulSet {
	s := &statefulSet{lab: l}
	s.runOn(node, "kubectl apply -f statefulset.yaml")
	s.volume = l.run("kubectl get pv -o 'jsonpath={.items[0].spec.csi.volumeHandle}'")
	s.startClient()
	return s
}

// startClient waits until the Service answers at its address, and then writes to it until finish is called.
func (s *statefulSet) startClient() {
	const address = "kubectl get service records -o 'jsonpath={.status.loadBalancer.ingress[0].ip}' | grep ."
	s.until(address)
	s.url = "http://" + s.run(address)
	s.untilServing()
	target := workload.HTTP{URL: s.url, Client: &http.Client{Transport: &http.Transport{}, Timeout: 20 * time.Second}}
	s.client = workload.Start(stepReporter{s.lab}, gentleTarget{target}, s.ready)
}

// runOn runs a command that leads to a new pod, while only the given node accepts it.
func (s *statefulSet) runOn(node, command string) {
	s.run("kubectl cordon -l kubernetes.io/hostname!=%s && %s", node, command)
	s.until("kubectl get pod records-0 -o wide | grep 'Running.* %s '", node)
	s.run("kubectl uncordon -l kubernetes.io/hostname!=%s", node)
}

func (s *statefulSet) untilServing() { s.until("curl -fsS -m 20 -o /dev/null %s/records", s.url) }

// untilWritten waits for a new record, so that each operation has some to lose.
func (s *statefulSet) untilWritten() {
	s.untilServing()
	s.client.AwaitWrite()
}

// expectHost checks where the volume is, and the label of the pod's node.
func (s *statefulSet) expectHost(host string) {
	s.until("freehold get volume %s -o jsonpath={.status.host} | grep -x %s", s.volume, host)
	s.until(`kubectl get nodes -l topology.freehold.dev/host=%s -o name | grep -x "node/$(kubectl get pod records-0 -o jsonpath={.spec.nodeName})"`, host)
}

// ready pauses, to leave the CPUs to the guests.
func (s *statefulSet) ready(ctx context.Context) (bool, error) {
	script := `sleep 10
		freehold get tenant lab -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}' | grep -x True
		kubectl get statefulset records --request-timeout 20s -o jsonpath={.status.readyReplicas} | grep -x 1`
	return s.command(ctx, script).Run() == nil, nil
}

// finish checks that no record is missing. The limit allows for the slow timers of the guests.
func (s *statefulSet) finish() {
	s.untilServing()
	s.client.Finish(workload.Limits{FailingWhileReady: 3 * time.Minute})
}

// gentleTarget writes at a rate, and with a timeout, that suit an emulated guest.
type gentleTarget struct{ workload.HTTP }

func (g gentleTarget) Write(ctx context.Context, number int64) error {
	<-time.After(time.Second)
	return g.HTTP.Write(context.WithoutCancel(ctx), number)
}

// stepReporter lets a client outlive a step, and report to the current one.
type stepReporter struct{ *lab }

func (r stepReporter) Helper()                           {}
func (r stepReporter) Cleanup(f func())                  { r.root.Cleanup(f) }
func (r stepReporter) Logf(format string, args ...any)   { r.t.Logf(format, args...) }
func (r stepReporter) Errorf(format string, args ...any) { r.t.Errorf(format, args...) }
func (r stepReporter) Fatalf(format string, args ...any) { r.t.Fatalf(format, args...) }
