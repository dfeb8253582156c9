package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

var (
	everything     = cloudv1.RotationRequest{Talos: true, Kubernetes: true}
	onlyKubernetes = cloudv1.RotationRequest{Kubernetes: true}
	onlyTalos      = cloudv1.RotationRequest{Talos: true}
)

func (r *env) prodSecrets() *talos.Secrets {
	r.Helper()
	secrets, _, err := r.access.TalosCredentials(r.Context(), "prod")
	if err != nil {
		r.Fatal(err)
	}
	return secrets
}

// changeRotation does what the API does to start or cancel a rotation of prod.
func (r *env) changeRotation(change func(*cloud.Tenant) error) error {
	return r.store.Update(r.Context(), func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		if err := change(t); err != nil {
			return err
		}
		return errors.Join(cloud.Tenants.Update(tx, t), cloud.InvalidateReady(tx, "prod"))
	})
}

// rotate starts a rotation of prod, and returns the secrets from before it.
func (r *env) rotate(scope cloudv1.RotationRequest) (old *talos.Secrets) {
	r.Helper()
	old = r.prodSecrets()
	if err := r.changeRotation(func(t *cloud.Tenant) error { return cloud.StartRotation(t, scope, "test", time.Now()) }); err != nil {
		r.Fatal(err)
	}
	r.timeout = 30 * time.Minute
	return old
}

func (r *env) phase() cloudv1.RotationPhase { return r.snapshot("prod").Tenant.Status.Rotation.Phase }

func (r *env) untilPhase(phase cloudv1.RotationPhase) {
	r.Helper()
	r.until("the rotation is "+string(phase), func() bool { return r.phase() == phase })
}

// untilRotated waits until prod is Ready, which must imply that its rotation is complete.
func (r *env) untilRotated(machines int) {
	r.Helper()
	r.until("prod is ready", r.settled("prod", machines))
	if phase := r.phase(); phase != cloudv1.RotationComplete {
		r.Fatalf("prod is Ready in the phase %s", phase)
	}
}

// admitted returns how many Talos APIs and Kubernetes APIs of prod admit a client of the given secrets.
// The client trusts the current CAs, so only the machines can refuse the connection.
func (r *env) admitted(secrets *talos.Secrets) (talosAPIs, kubernetesAPIs int) {
	r.Helper()
	creds, errClient := r.access.Issue(secrets)
	current, errCurrent := r.access.Issue(r.prodSecrets())
	if err := errors.Join(errClient, errCurrent); err != nil {
		r.Fatal(err)
	}
	creds.Talos.CA = current.Talos.CA
	creds.Kubernetes.CA = current.Kubernetes.CA
	for _, m := range r.snapshot("prod").Machines {
		if r.access.CallWith(r.Context(), m, &creds.Talos, func(*machineapi.Client) error { return nil }) == nil {
			talosAPIs++
		}
		if cluster.IsControlPlane(m) && kubeprobe.Probe(r.Context(), creds.APIServerOn(m), time.Second).Ready {
			kubernetesAPIs++
		}
	}
	return talosAPIs, kubernetesAPIs
}

func (r *env) kube() *kubeapi.Store {
	for _, m := range r.snapshot("prod").ControlPlane() {
		if kube := r.simulated(m).Kubernetes(); kube != nil {
			return kube
		}
	}
	r.Fatal("no control-plane machine is running")
	return nil
}

// expectReplaced checks that prod has replaced exactly those of the old secrets that are in scope.
func (r *env) expectReplaced(old *talos.Secrets, scope cloudv1.RotationRequest) {
	r.Helper()
	s := r.snapshot("prod")
	wantTalos, wantKubernetes := len(s.Machines), len(s.ControlPlane())
	if a, b := r.admitted(r.prodSecrets()); a != wantTalos || b != wantKubernetes {
		r.Errorf("%d Talos APIs and %d API servers admit the new credentials, want %d and %d", a, b, wantTalos, wantKubernetes)
	}
	var want []string
	if scope.Talos || scope.Kubernetes {
		want = append(want, "etcd CA", "trustd token")
	}
	if scope.Talos {
		wantTalos = 0
		want = append(want, "Talos CA")
	}
	if scope.Kubernetes {
		wantKubernetes = 0
		want = append(want, "Kubernetes CA", "aggregator CA", "service account key", "bootstrap token")
	}
	slices.Sort(want)
	if a, b := r.admitted(old); a != wantTalos || b != wantKubernetes {
		r.Errorf("%d Talos APIs and %d API servers admit the old credentials, want %d and %d", a, b, wantTalos, wantKubernetes)
	}
	for _, m := range s.ControlPlane() {
		got, err := old.Pinned(r.simulated(m).Config())
		if slices.Sort(got); err != nil || !slices.Equal(got, want) {
			r.Errorf("%s has replaced %q (%v), want %q", cluster.Slot(m), got, err, want)
		}
	}
	id, _ := old.BootstrapToken() // Uploaded snapshots are recognized by it, so it must not change.
	_, secret := r.prodSecrets().BootstrapToken()
	if o, ok := r.kube().Get(kubeapi.Secrets, "kube-system", "bootstrap-token-"+id); !ok || kubeapi.String(o, "stringData", "token-secret") != secret {
		r.Error("Kubernetes does not have the current bootstrap token")
	}
}

// watchNodes fails the test if a kubelet is cut off although its machine has not rebooted. The returned function stops it.
func (r *env) watchNodes() (stop func()) {
	ctx, cancel := context.WithCancel(r.Context())
	kube := r.kube()
	boots := map[string]int{}
	for _, m := range r.sim.Machines() {
		boots[m.State().Hostname] = m.State().Boots
	}
	var watching sync.WaitGroup
	watching.Go(func() {
		for ctx.Err() == nil {
			for _, m := range r.sim.Machines() {
				state := m.State()
				node, ok := kube.Get(kubeapi.Nodes, "", state.Hostname)
				if ok && state.Boots == boots[state.Hostname] && state.Stage == "running" && kubeapi.Condition(node, "Ready") != "True" {
					r.Errorf("Node %s is not ready", state.Hostname)
					return
				}
			}
			select {
			case <-ctx.Done():
			case <-time.After(time.Second):
			}
		}
	})
	return func() {
		cancel()
		watching.Wait()
	}
}

// addDaemonPod adds a pod that has a service account token. A drain would leave it alone.
func (r *env) addDaemonPod(name, serviceAccount string) {
	pod := kubeapi.NewObject(kubeapi.Pods, "default", name)
	pod.SetOwnerReferences([]metav1.OwnerReference{{APIVersion: "apps/v1", Kind: "DaemonSet", Name: name, Controller: new(true)}})
	token := map[string]any{"projected": map[string]any{"sources": []any{map[string]any{"serviceAccountToken": map[string]any{}}}}}
	pod.Object["spec"] = map[string]any{
		"nodeName": cluster.NodeName(r.snapshot("prod").At("cp-0")), "serviceAccountName": serviceAccount, "volumes": []any{token},
	}
	r.kube().Put(kubeapi.Pods, pod)
}

func (r *env) totalBoots() (n int) {
	for _, m := range r.sim.Machines() {
		n += m.State().Boots
	}
	return n
}

func TestRotation(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 2, 0)
		r.addDaemonPod("operator", "operator")
		r.addDaemonPod("app", "default")
		r.kube().Put(kubeapi.ConfigMaps, kubeapi.NewObject(kubeapi.ConfigMaps, "kube-system", "extension-apiserver-authentication"))
		boots := r.totalBoots()
		stop := r.watchNodes()
		old := r.rotate(everything)
		r.untilPhase(cloudv1.RotationSwitchingKubernetes)
		if n, _ := r.admitted(old); n > 0 {
			t.Errorf("%d machines still accept the old Talos CA, and may no longer reach trustd", n)
		}
		r.until("pods are given the new CA", func() bool {
			o, ok := r.kube().Get(kubeapi.ConfigMaps, "kube-system", "kube-root-ca.crt")
			return ok && kubeapi.String(o, "data", "ca.crt") != string(old.KubernetesCA())
		})
		<-time.After(talosim.Demo.NodeLost)
		if _, ok := r.kube().Get(kubeapi.Pods, "default", "operator"); !ok {
			t.Error("a pod was evicted while kubelets may have had the old CA in their caches")
		}
		r.untilPhase(cloudv1.RotationRebooting)
		stop()
		if a, b := r.admitted(old); a+b > 0 {
			r.Errorf("%d APIs admit the old credentials until they reboot", a+b)
		}
		_, hasOperator := r.kube().Get(kubeapi.Pods, "default", "operator")
		_, hasApp := r.kube().Get(kubeapi.Pods, "default", "app")
		if hasOperator || !hasApp {
			r.Errorf("the API client's pod exists: %t, the other: %t; want only the former to be evicted", hasOperator, hasApp)
		}
		r.untilRotated(3)
		r.expectReplaced(old, everything)
		if _, ok := r.kube().Get(kubeapi.ConfigMaps, "kube-system", "extension-apiserver-authentication"); ok {
			r.Error("extension API servers still trust the old CAs")
		}
		if n := r.totalBoots() - boots; n != 3 {
			r.Errorf("%d reboots, want one for each machine", n)
		}
	})
}

// stallUntilExpired stops the server until the certificate of the worker in slot has expired. That must
// not happen before the deadline in the Rotating condition.
func (r *env) stallUntilExpired(slot string) {
	r.Helper()
	s := r.snapshot("prod")
	rotation := s.Tenant.Status.Rotation
	if rotation.WorkerDeadline == nil {
		r.Fatalf("the rotation has no deadline in the phase %s", rotation.Phase)
	}
	r.untilCondition(cloudv1.ConditionRotating, rotation.WorkerDeadline.Format(time.RFC3339))
	callLikeTalosctl := func() error {
		_, creds, err := r.access.TalosCredentials(r.Context(), "prod")
		if err != nil {
			r.Fatal(err)
		}
		client, err := r.access.Dialer.DialSecured(s.At(slot).Spec.ManagementAddress, creds)
		if err != nil {
			r.Fatal(err)
		}
		defer client.Close()
		_, err = client.Status(r.Context())
		return err
	}
	r.whileServerDown(func() {
		<-time.After(time.Until(*rotation.WorkerDeadline))
		if err := callLikeTalosctl(); err != nil {
			r.Errorf("%s is unreachable at the deadline: %v", slot, err)
		}
		<-time.After(3 * 24 * time.Hour)
		if err := callLikeTalosctl(); !strings.Contains(fmt.Sprint(err), "expired") {
			r.Fatalf("calling %s: %v, want an expired certificate", slot, err)
		}
	})
}

// An offline worker holds up the reboots of the others, whose token trustd no longer accepts.
func TestRotationOutlastsWorkerCertificates(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 2, 0)
		offline := r.simulated(r.snapshot("prod").At("w-0"))
		old := r.rotate(onlyTalos)
		r.untilPhase(cloudv1.RotationRebooting)
		offline.PowerOff()
		r.untilHalted(cloudv1.HaltMachinesUnavailable, "w-0")
		r.stallUntilExpired("w-1")
		offline.PowerOn()
		r.untilRotated(3)
		r.expectReplaced(old, onlyTalos)
		if !r.prodSecrets().WorkerGraceSince().IsZero() {
			t.Error("expired certificates are still accepted after the rotation")
		}
	})
}

// rotateByHand gives the machines in the slots new CAs, as "talosctl rotate-ca" does, and returns the
// resulting secrets. Unless finish is set, it stops while all machines still accept both CAs.
func (r *env) rotateByHand(scope cloudv1.RotationRequest, finish bool, slots ...string) *talos.Secrets {
	r.Helper()
	old := r.prodSecrets()
	next, err := old.Rotated(scope)
	if err != nil {
		r.Fatal(err)
	}
	s := r.snapshot("prod")
	send := func(secrets, other *talos.Secrets, machines []*cloud.Machine) {
		rotation := &cloudv1.Rotation{}
		if other != nil && scope.Talos {
			rotation.AcceptedTalosCA = string(other.TalosCA())
		}
		if other != nil && scope.Kubernetes {
			rotation.AcceptedKubernetesCA = string(other.KubernetesCA())
		}
		tenant := *s.Tenant
		tenant.Status.Rotation = rotation
		creds, err := r.access.Issue(secrets.During(rotation))
		for _, m := range machines {
			text, errGenerate := talos.Generate(talos.InputOf(&tenant, nil, s.Group(cluster.GroupOf(m))).For(m), secrets)
			err = errors.Join(err, errGenerate, r.access.CallWith(r.Context(), m, &creds.Talos, func(c *machineapi.Client) error {
				_, err := c.Apply(r.Context(), text, machineapi.ApplyNoReboot)
				return err
			}))
		}
		if err != nil {
			r.Fatal(err)
		}
	}
	send(old, next, s.Machines)
	send(next, old, cluster.Filter(s.Machines, func(m *cloud.Machine) bool { return slices.Contains(slots, cluster.Slot(m)) }))
	if finish {
		send(next, nil, s.Machines)
	}
	return next
}

// adopt does what "freehold rotate tenant prod --adopt" does, with a talosconfig of secrets unless that is nil.
func (r *env) adopt(secrets *talos.Secrets) error {
	r.Helper()
	var creds *machineapi.Credentials
	if secrets != nil {
		issued, err := r.access.Issue(secrets)
		if err != nil {
			r.Fatal(err)
		}
		creds = &issued.Talos
	}
	r.until("no apply runs", func() bool { return r.snapshot("prod").Apply.Run == nil })
	controllers, _ := build(nil, r.applier.(*fakeApplier).fixture.config(r.applier))
	defer controllers.Close()
	_, err := controllers.AdoptSecrets(r.Context(), "prod", creds, "test")
	return err
}

func (r *env) mustAdopt(secrets *talos.Secrets) {
	r.Helper()
	if err := r.adopt(secrets); err != nil {
		r.Fatal(err)
	}
}

func TestKubernetesCAFromTalosctlIsNotReverted(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		if err := r.adopt(nil); !errors.Is(err, cloud.ErrRefused) {
			r.Errorf("adopting unchanged credentials: %v, want a refusal", err)
		}
		old := r.prodSecrets()
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Paused = true })
		r.untilCondition(cloudv1.ConditionPaused, "")
		r.rotateByHand(onlyKubernetes, true, "cp-0", "w-0")
		r.expectUnchanged(func() {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Paused = false })
			r.untilCondition(cloudv1.ConditionHalted, "freehold rotate tenant prod --adopt")
			r.mustAdopt(nil)
			r.untilRotated(2)
		})
		if _, n := r.admitted(old); n > 0 {
			t.Error("the old Kubernetes CA is back")
		}
	})
}

func TestRestoredServerDoesNotRevertRotation(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 0)
		restore := r.backUpProd()
		old := r.rotate(everything)
		r.untilRotated(1)
		rotated := r.prodSecrets()
		r.expectUnchanged(func() {
			restore()
			f := r.untilFinding(prodReference, meta.DifferenceUnverified, "another CA")
			if !strings.Contains(f.Message, "freehold rotate tenant prod --adopt --talosconfig") {
				r.Errorf("the difference does not say what to do: %s", f.Message)
			}
			if err := r.adopt(nil); !strings.Contains(fmt.Sprint(err), "--talosconfig") {
				r.Errorf("adopting without a talosconfig: %v, want a request for one", err)
			}
			r.mustAdopt(rotated)
			r.untilRotated(1)
		})
		r.expectReplaced(old, everything)
	})
}
