//go:build integration

package addons

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"helm.sh/helm/v4/pkg/chart/v2/loader"
	chartutil "helm.sh/helm/v4/pkg/chart/v2/util"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/render"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/kubetest"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == source.Subcommand {
		os.Exit(render.Main())
	}
	m.Run()
}

// fixture is the controller with a real Kubernetes control plane. It plays the kubelet of one Node.
type fixture struct {
	*testing.T
	plane *kubetest.Cluster
	store store.Store
	api   *kube
	// repository is the URL at which the files in dir are served.
	repository, dir string
	// While crashing is set, the controller loses the response to each write, and with it all that it has cached.
	crashing atomic.Bool
	// container is the ID of the only container that runs on the machine.
	container atomic.Pointer[string]
}

func newFixture(t *testing.T, controllers ...string) *fixture {
	f := &fixture{T: t, store: testkit.Store(t, cloud.Kinds()...), dir: t.TempDir()}
	f.plane = kubetest.Start(t, append(controllers, "deployment", "replicaset", "daemonset", "statefulset", "job", "serviceaccount", "garbagecollector")...)
	files := httptest.NewServer(http.FileServer(http.Dir(f.dir)))
	t.Cleanup(files.Close)
	f.repository = files.URL
	client, err := kubeprobe.NewClient(f.proxy(new(atomic.Bool)))
	pathtest.Must(t, err)
	f.api = &kube{client: client}
	f.create(`{apiVersion: v1, kind: Node, metadata: {name: ash, labels: {kubernetes.io/os: linux, kubernetes.io/hostname: ash}}}`)
	pathtest.Must(t, f.patch("/api/v1/nodes/ash", `spec: {taints: null}`))

	pathtest.Must(t, f.store.Update(t.Context(), func(tx store.Tx) error {
		labels := map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
		if err := cloud.Machines.Create(tx, &cloud.Machine{Name: "ash", Labels: labels}); err != nil {
			return err
		}
		return cloud.Tenants.Create(tx, &cloud.Tenant{Name: "prod", Spec: cloudv1.TenantSpec{KubernetesVersion: "1.34.3"}})
	}))
	program, err := proctest.BinaryOrSelf("freehold")
	pathtest.Must(t, err)
	target := f.proxy(&f.crashing)
	manager := reconcile.New(f.store, nil, nil)
	r := &Reconciler{
		Store: f.store, Loader: source.NewLoader(program), Logger: slog.New(slog.DiscardHandler),
		Timing: cluster.Timing{FastProbeInterval: 100 * time.Millisecond, ProbeInterval: 500 * time.Millisecond, Resync: time.Hour},
		Connect: func(context.Context, *cluster.Snapshot, time.Duration) (*kubeprobe.Client, error) {
			return kubeprobe.NewClient(target)
		},
		RunningContainers: func(context.Context, *cloud.Machine) (machineapi.Containers, error) {
			return machineapi.Containers{"default/db-0:db:" + *f.container.Load(): true}, nil
		},
		DatabaseIsCurrent: func(context.Context, string) bool { return true },
		Wake:              func(tenant string) { manager.Wake(Name, tenant) },
	}
	t.Cleanup(r.Close)
	pathtest.Must(t, manager.Add(reconcile.Controller{Name: Name, Sources: cluster.Sources(), Reconciler: r}))
	testkit.Run(t, manager.Run)
	return f
}

// proxy returns a target that adds the administrator's token to each request. While crashing is set,
// it drops the response to each write that changes something.
func (f *fixture) proxy(crashing *atomic.Bool) kubeprobe.Target {
	upstream, _ := url.Parse(f.plane.URL)
	transport, err := rest.TransportFor(f.plane.Config)
	pathtest.Must(f.T, err)
	server := httptest.NewUnstartedServer(&httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(upstream) }, Transport: transport,
		ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug),
		ModifyResponse: func(r *http.Response) error {
			sameNamespace := filepath.Dir(r.Request.URL.Path) == "/api/v1/namespaces" && r.StatusCode == http.StatusOK
			if crashing.Load() && r.Request.Method != http.MethodGet && !sameNamespace {
				panic(http.ErrAbortHandler)
			}
			return nil
		},
	})
	return startTarget(f.T, server)
}

// publish makes the chart in dir the only one in the repository.
func (f *fixture) publish(dir string) cloudv1.AddonChart {
	c, err := loader.LoadDir(dir)
	pathtest.Must(f.T, err)
	archive, err := chartutil.Save(c, f.dir)
	index := fmt.Appendf(nil, "entries: {%s: [{version: %s, urls: [%s]}]}", c.Name(), c.Metadata.Version, filepath.Base(archive))
	pathtest.Must(f.T, err, os.WriteFile(filepath.Join(f.dir, "index.yaml"), index, 0o600))
	return cloudv1.AddonChart{Repository: f.repository, Name: c.Name(), Version: c.Metadata.Version}
}

func (f *fixture) update(change func(*cloudv1.TenantSpec)) {
	f.Helper()
	pathtest.Must(f.T, f.store.Update(f.Context(), func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		change(&t.Spec)
		if errs := cloud.ValidateAddons(t.Spec.Addons, t.Spec.Plugins); len(errs) > 0 {
			return errs.ToAggregate()
		}
		return cloud.Tenants.Update(tx, t)
	}))
}

func (f *fixture) set(addons ...cloudv1.Addon) {
	f.Helper()
	f.update(func(s *cloudv1.TenantSpec) { s.Addons = addons })
}

func (f *fixture) snapshot() *cluster.Snapshot {
	s, err := cluster.Load(f.Context(), f.store, "prod")
	pathtest.Must(f.T, err)
	return s
}

// until waits for a problem whose "reason: message" matches pattern, and returns the statuses.
func (f *fixture) until(pattern string) (statuses []cloudv1.AddonStatus) {
	f.Helper()
	wait.Until(f, "the problem matches "+pattern, func() (string, bool) {
		f.runPods()
		s := f.snapshot()
		statuses = s.Tenant.Status.Addons
		reason, message := Problem(s, nil)
		return fmt.Sprint(reason, message, statuses), regexp.MustCompile(pattern).MatchString(reason + ": " + message)
	})
	return statuses
}

const ready = "^: $"

// runPods lets pods start or finish, unless their image is "missing".
func (f *fixture) runPods() {
	var pods corev1.PodList
	pathtest.Must(f.T, f.api.get(f.Context(), "/api/v1/pods?fieldSelector=status.phase=Pending", &pods))
	for _, pod := range pods.Items {
		status := `{phase: Running, conditions: [{type: Ready, status: "True", lastTransitionTime: "2020-01-01T00:00:00Z"}]}`
		if container := pod.Spec.Containers[0]; container.Image == "missing" {
			status = `{containerStatuses: [{name: ` + container.Name + `, state: {waiting: {reason: ImagePullBackOff}}}]}`
		} else if pod.Spec.RestartPolicy != corev1.RestartPolicyAlways {
			status = `{phase: Succeeded}`
		}
		pathtest.Must(f.T, ignoreNotFound(f.patch("/api/v1/namespaces/"+pod.Namespace+"/pods/"+pod.Name+"/status", "status: "+status)))
	}
}

func (f *fixture) patch(path, text string) error {
	patch, err := yaml.YAMLToJSON([]byte(text))
	pathtest.Must(f.T, err)
	body, err := f.api.client.Open(f.Context(), http.MethodPatch, path, "application/merge-patch+json", json.RawMessage(patch))
	if err != nil {
		return err
	}
	return body.Close()
}

// create applies a manifest as a user would.
func (f *fixture) create(manifest string) {
	f.Helper()
	objects, err := addon.Parse(manifest, "default", nil)
	pathtest.Must(f.T, err)
	for _, o := range objects {
		r, err := f.api.resolve(f.Context(), o.Ref)
		pathtest.Must(f.T, err)
		pathtest.Must(f.T, f.api.apply(f.Context(), r.path(o.Ref), "user", o.Body))
	}
}

// read returns an object as JSON, or "" if it is missing or being deleted.
func (f *fixture) read(path string) string {
	f.Helper()
	var object json.RawMessage
	pathtest.Must(f.T, ignoreNotFound(f.api.get(f.Context(), path, &object)))
	if strings.Contains(string(object), `"deletionTimestamp"`) {
		return ""
	}
	return string(object)
}

func (f *fixture) untilContains(path, text string) {
	f.Helper()
	wait.Until(f, path+" contains "+text, func() (string, bool) {
		f.runPods()
		object := f.read(path)
		return object, strings.Contains(object, text)
	})
}

func (f *fixture) checkExist(want bool, paths ...string) {
	f.Helper()
	for _, path := range paths {
		if got := f.read(path) != ""; got != want {
			f.Errorf("%s exists: %t, want %t", path, got, want)
		}
	}
}
