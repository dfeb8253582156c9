package kubeapi_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/discovery"
	coreclient "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"freehold.dev/freehold/internal/talosim/kubeapi"
	"freehold.dev/freehold/internal/testkit/wait"
)

type api struct {
	store *kubeapi.Store
	core  *coreclient.CoreV1Client
	user  atomic.Pointer[kubeapi.User]
	down  atomic.Bool
	url   string
}

func newAPI(t *testing.T) *api {
	t.Helper()
	a := &api{store: kubeapi.NewStore(nil, nil)}
	a.user.Store(&kubeapi.User{Name: "admin", Groups: []string{"system:masters"}})
	done := make(chan struct{})
	handler := kubeapi.NewServer(kubeapi.Config{
		Store: a.store, Version: "v1.35.0", Done: done,
		Authenticate: func(*http.Request) (kubeapi.User, bool) {
			u := a.user.Load()
			return *u, u.Name != ""
		},
		Available: func() error {
			if a.down.Load() {
				return errors.New("no quorum")
			}
			return nil
		},
	})
	server := httptest.NewServer(handler)
	t.Cleanup(func() {
		close(done)
		server.Close()
	})
	a.url = server.URL
	a.core = coreclient.NewForConfigOrDie(&rest.Config{Host: server.URL})
	return a
}

func TestCRUD(t *testing.T) {
	a := newAPI(t)
	cms := a.core.ConfigMaps("default")
	cm, err := cms.Create(t.Context(), &corev1.ConfigMap{Name: "a", Data: map[string]string{"k": "1"}}, metav1.CreateOptions{})
	if err != nil || cm.UID == "" || cm.ResourceVersion == "" || cm.CreationTimestamp.IsZero() {
		t.Fatalf("created %+v, %v", cm, err)
	}
	if _, err := cms.Create(t.Context(), cm, metav1.CreateOptions{}); !apierrors.IsAlreadyExists(err) {
		t.Errorf("duplicate create: %v, want AlreadyExists", err)
	}
	stale := cm.DeepCopy()
	cm.Data["k"] = "2"
	if cm, err = cms.Update(t.Context(), cm, metav1.UpdateOptions{}); err != nil || cm.Data["k"] != "2" {
		t.Fatalf("updated %+v, %v", cm, err)
	}
	if _, err := cms.Update(t.Context(), stale, metav1.UpdateOptions{}); !apierrors.IsConflict(err) {
		t.Errorf("stale update: %v", err)
	}
	for typ, patch := range map[types.PatchType]string{
		types.MergePatchType:          `{"data":{"m":"x"}}`,
		types.StrategicMergePatchType: `{"data":{"s":"x"}}`,
		types.JSONPatchType:           `[{"op":"add","path":"/data/j","value":"x"}]`,
	} {
		if cm, err = cms.Patch(t.Context(), "a", typ, []byte(patch), metav1.PatchOptions{}); err != nil {
			t.Errorf("%s: %v", typ, err)
		}
	}
	if len(cm.Data) != 4 {
		t.Errorf("after the patches: %v", cm.Data)
	}
	if err := cms.Delete(t.Context(), "a", metav1.DeleteOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := cms.Get(t.Context(), "a", metav1.GetOptions{}); !apierrors.IsNotFound(err) {
		t.Errorf("after delete: %v", err)
	}
	if _, err := a.core.ConfigMaps("nowhere").Create(t.Context(), stale, metav1.CreateOptions{}); !apierrors.IsNotFound(err) {
		t.Errorf("create in a missing namespace: %v, want NotFound", err)
	}
}

func TestStatusSubresource(t *testing.T) {
	a := newAPI(t)
	o := kubeapi.NewObject(kubeapi.Nodes, "", "n1")
	kubeapi.SetCondition(o, "Ready", "True", "r", "m", time.Now())
	a.store.Put(kubeapi.Nodes, o)
	nodes := a.core.Nodes()
	n, err := nodes.Get(t.Context(), "n1", metav1.GetOptions{})
	if err != nil {
		t.Fatal(err)
	}
	n.Spec.Unschedulable = true
	n.Status.Conditions = nil
	if n, err = nodes.Update(t.Context(), n, metav1.UpdateOptions{}); err != nil || len(n.Status.Conditions) != 1 || !n.Spec.Unschedulable {
		t.Errorf("update: %+v, %v", n, err)
	}
	n.Spec.Unschedulable = false
	n.Status.Phase = corev1.NodeRunning
	if n, err = nodes.UpdateStatus(t.Context(), n, metav1.UpdateOptions{}); err != nil || n.Status.Phase != corev1.NodeRunning || !n.Spec.Unschedulable {
		t.Errorf("update status: %+v, %v", n, err)
	}
}

func TestWatch(t *testing.T) {
	a := newAPI(t)
	cms := a.core.ConfigMaps("default")
	create := func(name string, labels map[string]string) *corev1.ConfigMap {
		cm, err := cms.Create(t.Context(), &corev1.ConfigMap{Name: name, Labels: labels}, metav1.CreateOptions{})
		if err != nil {
			t.Fatal(err)
		}
		return cm
	}
	update := func(cm *corev1.ConfigMap) *corev1.ConfigMap {
		cm, err := cms.Update(t.Context(), cm, metav1.UpdateOptions{})
		if err != nil {
			t.Fatal(err)
		}
		return cm
	}
	old := create("old", map[string]string{"app": "x"})
	list, err := cms.List(t.Context(), metav1.ListOptions{})
	if err != nil {
		t.Fatal(err)
	}
	w, err := cms.Watch(t.Context(), metav1.ListOptions{ResourceVersion: list.ResourceVersion, LabelSelector: "app=x"})
	if err != nil {
		t.Fatal(err)
	}
	defer w.Stop()
	create("other", nil)
	cm := create("mine", map[string]string{"app": "x"})
	cm.Data = map[string]string{"k": "v"}
	cm = update(cm)
	cm.Labels, old.Labels = nil, nil
	update(cm)
	update(old)
	for _, want := range []string{"ADDED mine", "MODIFIED mine", "DELETED mine", "DELETED old"} {
		ev := wait.Receive(t, want, w.ResultChan())
		if got := string(ev.Type) + " " + ev.Object.(*corev1.ConfigMap).Name; got != want {
			t.Errorf("event %s, want %s", got, want)
		}
	}
	if _, err := cms.Watch(t.Context(), metav1.ListOptions{ResourceVersion: "1"}); err != nil && !apierrors.IsResourceExpired(err) && !apierrors.IsGone(err) {
		t.Errorf("watch from the beginning: %v", err)
	}
}

func TestInformersSync(t *testing.T) {
	a := newAPI(t)
	source := cache.NewListWatchFromClient(a.core.RESTClient(), "namespaces", metav1.NamespaceAll, fields.Everything())
	informer := cache.NewSharedInformer(source, &corev1.Namespace{}, 0)
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	running.Go(func() { informer.RunWithContext(ctx) })
	if !cache.WaitForCacheSync(ctx.Done(), informer.HasSynced) {
		t.Fatal("the informer did not sync")
	}
	if _, exists, err := informer.GetStore().GetByKey("kube-system"); !exists {
		t.Errorf("the informer does not have kube-system: %v", err)
	}
}

func TestStorageUnavailable(t *testing.T) {
	a := newAPI(t)
	a.down.Store(true)
	body, err := a.core.RESTClient().Get().AbsPath("/readyz").DoRaw(t.Context())
	if err == nil || !strings.Contains(string(body), "[-]etcd failed") {
		t.Errorf("readyz: %s, %v", body, err)
	}
	if _, err := a.core.Nodes().List(t.Context(), metav1.ListOptions{}); !apierrors.IsInternalError(err) {
		t.Errorf("list: %v", err)
	}
}

func TestAuthorization(t *testing.T) {
	a := newAPI(t)
	a.user.Store(&kubeapi.User{Name: "somebody"})
	if _, err := a.core.Nodes().List(t.Context(), metav1.ListOptions{}); !apierrors.IsForbidden(err) {
		t.Errorf("list: %v, want Forbidden", err)
	}
	if _, err := discovery.NewDiscoveryClient(a.core.RESTClient()).ServerVersion(); err != nil {
		t.Errorf("version: %v", err)
	}
	a.user.Store(&kubeapi.User{})
	if _, err := discovery.NewDiscoveryClient(a.core.RESTClient()).ServerVersion(); !apierrors.IsUnauthorized(err) {
		t.Errorf("anonymous version request: %v, want Unauthorized", err)
	}
}

func TestSnapshotRestore(t *testing.T) {
	a := newAPI(t)
	o := kubeapi.NewObject(kubeapi.Nodes, "", "n1")
	o.Object["status"] = map[string]any{"daemonEndpoints": map[string]any{"kubeletEndpoint": map[string]any{"Port": int64(10250)}}}
	a.store.Put(kubeapi.Nodes, o)
	restored := kubeapi.NewStore(a.store.Snapshot(), nil)
	got, ok := restored.Get(kubeapi.Nodes, "", "n1")
	if !ok || got.GetUID() != o.GetUID() || restored.Revision() != a.store.Revision() {
		t.Errorf("got %v at %d, want %v at %d", got, restored.Revision(), o, a.store.Revision())
	}
	if len(restored.List(kubeapi.Namespaces, "")) != 4 {
		t.Error("namespaces were not restored")
	}
	if port, _, err := unstructured.NestedInt64(got.Object, "status", "daemonEndpoints", "kubeletEndpoint", "Port"); port != 10250 {
		t.Errorf("restored port = %d, %v; want int64 10250", port, err)
	}
}

func TestWorkloadsGetAWarning(t *testing.T) {
	a := newAPI(t)
	result := a.core.RESTClient().Post().Namespace("default").Resource("pods").Body(&corev1.Pod{Name: "web"}).Do(t.Context())
	var pod corev1.Pod
	if err := result.Into(&pod); err != nil || pod.Status.Phase != corev1.PodPending || len(result.Warnings()) != 1 {
		t.Errorf("phase %q, warnings %v, error %v", pod.Status.Phase, result.Warnings(), err)
	}
}
