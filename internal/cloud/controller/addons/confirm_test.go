package addons

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestConfirm(t *testing.T) {
	pod := func(node, container, ready string) string {
		return fmt.Sprintf(`{"metadata": {"namespace": "a", "name": "p", "ownerReferences": [{"kind": "ReplicaSet", "name": "web-5d8"}]},
			"spec": {"nodeName": %q}, "status": {
			"containerStatuses": [{"name": "c", "containerID": "containerd://%s-0123456789abcdef"}],
			"conditions": [{"type": "Ready", "status": %q}]}}`, node, container, ready)
	}
	running := pod("ash", "new", "True")
	stale := pod("ash", "old", "True")
	for name, c := range map[string]struct {
		pods, want   string
		container    string
		disconnected bool
		machineError error
	}{
		"running":                   {pods: running},
		"one more than wanted":      {pods: stale + "," + running},
		"of another boot":           {pods: stale + "," + stale, want: "pod p: it is shown as ready, but is not running"},
		"on a Node with a domain":   {pods: pod("ash.lan", "old", "True"), want: "is not running"},
		"ahead of its workload":     {pods: pod("ash", "new", "False"), want: "it is not ready"},
		"on a disconnected machine": {pods: running, disconnected: true, want: "is disconnected"},
		"on a failing machine":      {pods: stale, machineError: errors.New("timeout"), want: "timeout"},
		"running on an old Talos":   {pods: running, container: "a/p:c"},
		"stale on an old Talos":     {pods: stale, container: "a/other:c", want: "is not running"},
		"of another workload":       {pods: strings.Replace(running, "web-", "web-cache-", 1) + "," + stale, want: "is not running"},
		"finished":                  {pods: strings.Replace(stale, `"status": {`, `"status": {"phase": "Failed",`, 1), want: "0 of its 1 pods"},
		"missing":                   {want: "0 of its 1 pods exist"},
		"on the longer hostname":    {pods: pod("ash.other", "new", "True"), want: "is disconnected"},
		"on a foreign Node":         {pods: pod("foreign", "old", "True")},
		"on a removed machine":      {pods: pod("removed", "old", "True"), want: "stopped renewing"},
	} {
		t.Run(name, func(t *testing.T) {
			m := &cloud.Machine{}
			m.Status.Network.Hostname = "ash"
			m.Status.Connected = !c.disconnected
			other := &cloud.Machine{}
			other.Status.Network.Hostname = "ash.other"
			asked := 0
			p := &pass{
				session:       &session{cache: &cache{kube: servePods(t, c.pods)}, containers: map[string]machineapi.Containers{}},
				machines:      []*cloud.Machine{m, other},
				machineErrors: map[string]error{},
				runningContainers: func(context.Context, *cloud.Machine) (machineapi.Containers, error) {
					asked++
					return machineapi.Containers{cmp.Or(c.container, "a/p:c:new-01234567"): true}, c.machineError
				},
			}
			web := located{APIVersion: "apps/v1", Kind: "Deployment", Namespace: "a", Name: "web", path: "/web", live: &observed{wantedPods: 1}}
			got := errorText(p.confirm(t.Context(), []member{{located: web}}))
			if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
				t.Errorf("got %q, want %q", got, c.want)
			}
			if asked > 1 {
				t.Errorf("the machine was asked %d times", asked)
			}
		})
	}
}

func TestDiagnosisSkipsLeftoverPods(t *testing.T) {
	k := serveObjects(t, map[string]string{
		"/web": `{"spec": {"selector": {"matchLabels": {"app": "web"}}}}`,
		"/api/v1/namespaces/a/pods?limit=100&labelSelector=app%3Dweb": `{"items": [
			{"metadata": {"name": "old"}, "status": {"phase": "Succeeded", "conditions": [{"status": "False", "reason": "PodCompleted"}]}},
			{"metadata": {"name": "new"}, "status": {"phase": "Pending", "conditions": [{"status": "False", "reason": "Unschedulable"}]}}]}`,
	})
	web := located{APIVersion: "apps/v1", Kind: "Deployment", Namespace: "a", Name: "web", path: "/web"}
	if got, want := k.diagnose(t.Context(), web), "pod new: Unschedulable"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestRestoredDaemonSetWaitsForTheControllerManager(t *testing.T) {
	p := &pass{session: &session{}, restored: true}
	agent := located{APIVersion: "apps/v1", Kind: "DaemonSet", live: &observed{}}
	for i, step := range []struct {
		renewed   string
		confirmed bool
	}{
		{"2020-01-01T00:00:00Z", false},
		{"2020-01-01T00:00:00Z", false},
		{"2020-01-01T00:00:02Z", true},
	} {
		p.cache = &cache{kube: serveObjects(t, map[string]string{
			"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager": `{"spec": {"renewTime": "` + step.renewed + `"}}`,
		})}
		if err := p.confirm(t.Context(), []member{{located: agent}}); (err == nil) != step.confirmed {
			t.Errorf("step %d: got %v, want confirmed = %t", i, err, step.confirmed)
		}
	}
}

func TestConfirmationLastsUntilARebootOrRestore(t *testing.T) {
	desired := []cloudv1.Addon{{Name: "web"}}
	for name, c := range map[string]struct {
		change func(*cluster.Snapshot)
		want   bool
	}{
		"disconnection": {func(s *cluster.Snapshot) { s.Machines[0].Status.Connected = false }, true},
		"reboot":        {func(s *cluster.Snapshot) { s.Machines[0].Status.BootID = "2" }, false},
		"restore":       {func(s *cluster.Snapshot) { s.Bootstrap.RestoreUID = "1" }, false},
		"degradation":   {func(s *cluster.Snapshot) { s.Tenant.Status.Addons[0].State = cloudv1.AddonDegraded }, false},
	} {
		worker := &cloud.Machine{Status: cloudv1.MachineStatus{Connected: true, BootID: "1"}}
		s := &cluster.Snapshot{Tenant: &cloud.Tenant{}, Machines: []*cloud.Machine{worker}}
		s.Tenant.Status.Addons = []cloudv1.AddonStatus{{Name: "web", State: cloudv1.AddonHealthy}}
		s.Tenant.Status.ObservedAddons = inputs(s, desired)
		c.change(s)
		if got := confirmedAddons(s, desired)["web"]; got != c.want {
			t.Errorf("after a %s, confirmed = %t", name, got)
		}
	}
}

// servePods serves a workload at /web, its pods, and the leases of a live and of a removed Node.
func servePods(t *testing.T, pods string) *kube {
	const leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/"
	lease := func(offset time.Duration) string {
		return fmt.Sprintf(`{"spec": {"renewTime": %q}}`, time.Now().Add(offset).Format(time.RFC3339Nano))
	}
	return serveObjects(t, map[string]string{
		"/web": `{"spec": {"selector": {"matchExpressions": [{"key": "app", "operator": "Exists"}]}}}`,
		"/api/v1/namespaces/a/pods?limit=10000&labelSelector=app": `{"items": [` + pods + `]}`,
		leases + "foreign": lease(time.Hour),
		leases + "removed": lease(-time.Hour),
	})
}

// serveObjects serves responses by their request URI. All other URIs are unavailable.
func serveObjects(t *testing.T, responses map[string]string) *kube {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response, found := responses[r.URL.RequestURI()]
		if !found {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		fmt.Fprint(w, response)
	}))
	client, err := kubeprobe.NewClient(startTarget(t, server))
	pathtest.Must(t, err)
	t.Cleanup(client.Close)
	return &kube{client: client}
}

// startTarget starts server, which then accepts any client, until the test ends.
func startTarget(t *testing.T, server *httptest.Server) kubeprobe.Target {
	server.EnableHTTP2 = true
	server.StartTLS()
	t.Cleanup(server.Close)
	key, err := x509.MarshalPKCS8PrivateKey(server.TLS.Certificates[0].PrivateKey)
	pathtest.Must(t, err)
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	return kubeprobe.Target{Endpoint: server.URL, CA: certificate, Certificate: certificate, Key: pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})}
}
