//go:build integration && soak

package deploy

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	coreclient "k8s.io/client-go/kubernetes/typed/core/v1"
	networkingclient "k8s.io/client-go/kubernetes/typed/networking/v1"
	policyclient "k8s.io/client-go/kubernetes/typed/policy/v1"

	"freehold.dev/freehold/internal/testkit/kubetest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// cluster is a Kubernetes control plane without nodes. The tests stand in for the kubelet.
type cluster struct {
	core       *coreclient.CoreV1Client
	networking *networkingclient.NetworkingV1Client
	policy     *policyclient.PolicyV1Client
	kubeconfig string
}

func newCluster(t *testing.T) *cluster {
	plane := kubetest.Start(t, "deployment", "replicaset", "statefulset", "serviceaccount", "garbagecollector")
	return &cluster{
		core:       coreclient.NewForConfigOrDie(plane.Config),
		networking: networkingclient.NewForConfigOrDie(plane.Config),
		policy:     policyclient.NewForConfigOrDie(plane.Config),
		kubeconfig: plane.Kubeconfig,
	}
}

// release is a Helm release in its own namespace, which enforces the restricted Pod Security Standard.
type release struct {
	*cluster
	t         *testing.T
	namespace string
	// volumes maps the name of a claim to its directory.
	volumes map[string]string
}

func (c *cluster) newRelease(t *testing.T) *release {
	namespace, err := c.core.Namespaces().Create(t.Context(), &corev1.Namespace{
		GenerateName: "test-", Labels: map[string]string{"pod-security.kubernetes.io/enforce": "restricted"}}, metav1.CreateOptions{})
	check(t, err)
	// Without it, the first attempts to create a pod fail and back off.
	wait.NoError(t, "the namespace has a service account", func() error {
		_, err := c.core.ServiceAccounts(namespace.Name).Get(t.Context(), "default", metav1.GetOptions{})
		return err
	})
	return &release{cluster: c, t: t, namespace: namespace.Name, volumes: map[string]string{}}
}

func (r *release) helm(values string, args ...string) {
	r.t.Helper()
	_, err := helm(r.t, values, append(args, "--kubeconfig", r.kubeconfig, "--namespace", r.namespace)...)
	check(r.t, err)
}

// apply installs or upgrades the release with the given image tag.
func (r *release) apply(tag, values string) {
	r.t.Helper()
	r.helm(values, "upgrade", "--install", "freehold", chart, "--values=-", "--set=image.repository=freehold,image.tag="+tag)
}

func (r *release) createSecret(name string, data map[string]string) {
	r.t.Helper()
	_, err := r.core.Secrets(r.namespace).Create(r.t.Context(), &corev1.Secret{Name: name, StringData: data}, metav1.CreateOptions{})
	check(r.t, err)
}

func (r *release) secret(name, key string) string {
	r.t.Helper()
	secret, err := r.core.Secrets(r.namespace).Get(r.t.Context(), name, metav1.GetOptions{})
	check(r.t, err)
	if len(secret.Data[key]) == 0 {
		r.t.Fatalf("the Secret %s has no key %s", name, key)
	}
	return string(secret.Data[key])
}

// pods waits until the controllers have created exactly n pods, all with the given image tag.
func (r *release) pods(n int, tag string) (pods []corev1.Pod) {
	r.t.Helper()
	wait.Until(r.t, fmt.Sprintf("%d pods have the tag %s", n, tag), func() (string, bool) {
		list, err := r.core.Pods(r.namespace).List(r.t.Context(), metav1.ListOptions{})
		check(r.t, err)
		pods = list.Items
		ok := len(pods) == n
		for _, pod := range pods {
			ok = ok && pod.Spec.Containers[0].Image == "freehold:"+tag
		}
		events, _ := r.core.Events(r.namespace).List(r.t.Context(), metav1.ListOptions{FieldSelector: "type=Warning"})
		return fmt.Sprint(len(pods), " pods; warnings: ", events), ok
	})
	return pods
}

// container returns the container that a kubelet would run for pod.
func (r *release) container(pod corev1.Pod, ip string) *container {
	c, spec := newContainer(r.t), pod.Spec.Containers[0]
	c.User.UID, c.User.GID = *pod.Spec.SecurityContext.RunAsUser, *pod.Spec.SecurityContext.RunAsGroup
	var references []string
	for _, variable := range spec.Env {
		value := variable.Value
		if from := variable.ValueFrom; from != nil && from.SecretKeyRef != nil {
			value = r.secret(from.SecretKeyRef.Name, from.SecretKeyRef.Key)
		} else if from != nil {
			value = map[string]string{"status.podIP": ip}[from.FieldRef.FieldPath]
		}
		c.Env, references = append(c.Env, variable.Name+"="+value), append(references, "$("+variable.Name+")", value)
	}
	c.Args = c.Args[:1]
	for _, arg := range spec.Args {
		c.Args = append(c.Args, strings.NewReplacer(references...).Replace(arg))
	}
	volumes := map[string]string{}
	for _, volume := range pod.Spec.Volumes {
		volumes[volume.Name] = r.volume(volume, int(*pod.Spec.SecurityContext.FSGroup))
	}
	for _, mount := range spec.VolumeMounts {
		c.mounts[mount.MountPath] = volumes[mount.Name]
	}
	return c
}

// volume returns the directory of a volume, which belongs to root and the pod's fsGroup.
func (r *release) volume(volume corev1.Volume, group int) string {
	dir := r.t.TempDir()
	check(r.t, os.Chown(dir, 0, group))
	check(r.t, os.Chmod(dir, 0o775|os.ModeSetgid))
	if source := volume.PersistentVolumeClaim; source != nil {
		claim, err := r.core.PersistentVolumeClaims(r.namespace).Get(r.t.Context(), source.ClaimName, metav1.GetOptions{})
		check(r.t, err)
		if claim.DeletionTimestamp != nil {
			r.t.Fatalf("the claim %s is being deleted", claim.Name)
		}
		dir = cmp.Or(r.volumes[claim.Name], dir)
		r.volumes[claim.Name] = dir
	}
	if projected := volume.Projected; projected != nil {
		for _, source := range projected.Sources {
			for _, item := range source.Secret.Items {
				check(r.t, os.WriteFile(filepath.Join(dir, item.Path), []byte(r.secret(source.Secret.Name, item.Key)), os.FileMode(*projected.DefaultMode)))
			}
		}
	}
	return dir
}

// probe waits until all probes of the pod succeed, and returns the URL that they use.
func (r *release) probe(pod corev1.Pod, c *container) (url string) {
	r.t.Helper()
	spec := pod.Spec.Containers[0]
	ports := map[string]int32{}
	for _, port := range spec.Ports {
		ports[port.Name] = port.ContainerPort
	}
	for _, probe := range []*corev1.Probe{spec.StartupProbe, spec.LivenessProbe, spec.ReadinessProbe} {
		url = fmt.Sprintf("%s://127.0.0.1:%d", strings.ToLower(string(probe.HTTPGet.Scheme)), ports[probe.HTTPGet.Port.StrVal])
		wait.NoError(r.t, "the probe of "+probe.HTTPGet.Path+" succeeds", func() error {
			_, err := c.get(url + probe.HTTPGet.Path)
			return err
		})
	}

	service, err := r.core.Services(r.namespace).Get(r.t.Context(), "freehold", metav1.GetOptions{})
	check(r.t, err)
	labels := maps.Clone(pod.Labels)
	if maps.Copy(labels, service.Spec.Selector); !maps.Equal(labels, pod.Labels) {
		r.t.Errorf("the Service selects %v, but the pod has %v", service.Spec.Selector, pod.Labels)
	}
	for _, port := range service.Spec.Ports {
		args := c.inNetwork("bash", "-c", fmt.Sprint(": </dev/tcp/127.0.0.2/", ports[port.TargetPort.StrVal]))
		wait.NoError(r.t, "the pod listens on the port "+port.Name, func() error { return exec.Command(args[0], args[1:]...).Run() })
	}
	return url
}
