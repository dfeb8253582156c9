//go:build integration && soak

//soak:part tenant-rotation

package controller

import (
	"encoding/base64"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// lastingPhases are those in which machines are updated.
var lastingPhases = []cloudv1.RotationPhase{
	cloudv1.RotationTrusting, cloudv1.RotationSwitchingTalos, cloudv1.RotationRevokingTalos,
	cloudv1.RotationSwitchingKubernetes, cloudv1.RotationRenewing, cloudv1.RotationRevokingKubernetes, cloudv1.RotationRebooting,
}

func (r *env) cancelRotation() error {
	return r.changeRotation(func(t *cloud.Tenant) error { return cloud.CancelRotation(t, time.Now()) })
}

func (r *env) expectNoWipes() {
	r.Helper()
	for _, m := range r.sim.Machines() {
		if s := m.State(); s.Resets+s.QuorumLosses > 0 {
			r.Errorf("machine %s had %d resets and cost the quorum %d times", s.Address, s.Resets, s.QuorumLosses)
		}
	}
}

func TestRotationScopes(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		boots := r.totalBoots()
		old := r.rotate(onlyKubernetes)
		r.untilRotated(2)
		r.expectReplaced(old, onlyKubernetes)
		if r.totalBoots() != boots+2 {
			r.Error("a machine did not reboot, so Talos still has the old Kubernetes credentials")
		}
		old = r.rotate(onlyTalos)
		r.untilRotated(2)
		r.expectReplaced(old, onlyTalos)
	})
}

// TestRotationSurvivesCrashes restarts the controllers after every write that changes a phase or a step.
func TestRotationSurvivesCrashes(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(3, 1, 0)
		old := r.rotate(everything)
		var last cluster.Step
		var lastPhase cloudv1.RotationPhase
		crashes := 0
		r.until("the rotation is complete", func() bool {
			s := r.snapshot("prod")
			var step cluster.Step
			if len(s.Rollout.Steps) > 0 {
				step = s.Rollout.Steps[0]
			}
			if phase := s.Tenant.Status.Rotation.Phase; phase != lastPhase || step.Slot != last.Slot {
				last, lastPhase = step, phase
				crashes++
				r.crash()
			}
			return lastPhase == cloudv1.RotationComplete
		})
		r.untilRotated(4)
		r.expectReplaced(old, everything)
		r.expectNoWipes()
		if crashes < 15 {
			r.Errorf("only %d crashes", crashes)
		}
	})
}

func TestRotationWaitsForOfflineMachine(t *testing.T) {
	for _, phase := range lastingPhases {
		t.Run(string(phase), func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				r.startProd(1, 1, 0)
				worker := r.simulated(r.snapshot("prod").At("w-0"))
				old := r.rotate(everything)
				r.untilPhase(phase)
				worker.PowerOff()
				r.until("the tenant names the worker", func() bool {
					conditions := r.snapshot("prod").Tenant.Status.Conditions
					waiting := cluster.Condition(conditions, cloudv1.ConditionRotating).Message + cluster.Condition(conditions, cloudv1.ConditionMachinesUnreachable).Message
					return strings.Contains(waiting, "w-0")
				})
				<-time.After(2 * time.Minute)
				if got := r.phase(); got != phase {
					r.Fatalf("the rotation went on to %s without the worker", got)
				}
				worker.PowerOn()
				r.untilRotated(2)
				r.expectReplaced(old, everything)
				r.expectNoWipes()
			})
		})
	}
}

// Without cluster discovery, workers may not find trustd once the Kubernetes CA has changed.
func TestRotationWithoutDiscoveryOutlastsWorkerCertificates(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ClusterDiscovery.Disabled = true })
		r.until("discovery is disabled", r.current(2))
		old := r.rotate(everything)
		r.untilPhase(cloudv1.RotationRenewing)
		r.stallUntilExpired("w-0")
		r.untilRotated(2)
		r.expectReplaced(old, everything)
		r.expectNoWipes()
	})
}

func TestRotationWaitsForOfflineControlPlane(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(3, 0, 0)
		member := r.simulated(r.snapshot("prod").At("cp-2"))
		old := r.rotate(everything)
		r.untilPhase(cloudv1.RotationSwitchingKubernetes)
		member.PowerOff()
		r.untilCondition(cloudv1.ConditionRotating, "unreachable machines: cp-2")
		member.PowerOn()
		r.untilRotated(3)
		r.expectReplaced(old, everything)
		r.expectNoWipes()
	})
}

func TestCancelRotation(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		worker := r.simulated(r.snapshot("prod").At("w-0"))
		old := r.rotate(everything)
		r.untilPhase(cloudv1.RotationTrusting)
		worker.PowerOff()
		r.untilCondition(cloudv1.ConditionRotating, "freehold rotate tenant prod --cancel")
		if err := r.cancelRotation(); err != nil {
			r.Fatal(err)
		}
		worker.PowerOn()
		r.until("prod is ready", r.current(2))
		r.expectReplaced(old, cloudv1.RotationRequest{})

		r.rotate(everything)
		r.untilPhase(cloudv1.RotationSwitchingTalos)
		if err := r.cancelRotation(); !errors.Is(err, cloud.ErrRefused) {
			r.Errorf("canceling after the switch: %v, want a refusal", err)
		}
	})
}

// TestWorkerRebootsWithStagedToken reboots a worker between staging the token and the last phase.
func TestWorkerRebootsWithStagedToken(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 2, 0)
		s := r.snapshot("prod")
		old := r.rotate(onlyTalos)
		r.untilPhase(cloudv1.RotationRevokingTalos)
		last := r.simulated(s.At("w-1"))
		r.until("the last worker has its configuration", func() bool { return !strings.Contains(string(last.Config()), "acceptedCAs") })
		if err := last.Inject(talosim.Fault{Kind: talosim.RefuseConfig, Reason: "not now"}); err != nil {
			r.Fatal(err)
		}
		r.untilCondition(cloudv1.ConditionRotating, "cannot stage the token on w-1")
		r.simulated(s.At("w-0")).PowerCycle()
		r.until("the first worker has no Talos API", func() bool { return cluster.Disconnected(r.snapshot("prod").At("w-0")) })
		r.clear(s.At("w-1"))
		r.untilRotated(3)
		r.expectReplaced(old, onlyTalos)
		r.expectNoWipes()
	})
}

func TestRotationWithOtherChanges(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 2)
		old := r.rotate(everything)
		r.untilPhase(cloudv1.RotationTrusting)
		r.scale("prod", "w", 2)
		r.untilPhase(cloudv1.RotationSwitchingTalos)
		r.scale("prod", "w", 3)
		r.untilPhase(cloudv1.RotationRenewing)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Paused = true })
		r.untilCondition(cloudv1.ConditionPaused, "")
		r.until("no apply runs", func() bool { return r.snapshot("prod").Apply.Run == nil })
		r.expectUndisturbed(func() {})
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			s.Paused = false
			s.KubernetesVersion = "1.35.0"
		})
		r.untilPhase(cloudv1.RotationRevokingKubernetes)
		r.scale("prod", "w", 2)
		r.untilPhase(cloudv1.RotationRebooting)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.7" })
		r.untilRotated(3)
		r.expectReplaced(old, everything)
	})
}

func TestSnapshotFromBeforeRotationRestores(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		const oldCAs = "extension-apiserver-authentication"
		r.startProd(1, 1, 0)
		r.namespaceRequest(http.MethodPost, "before")
		r.kube().Put(kubeapi.ConfigMaps, kubeapi.NewObject(kubeapi.ConfigMaps, "kube-system", oldCAs))
		r.addDaemonPod("operator", "operator")
		r.takeSnapshot("good")
		r.namespaceRequest(http.MethodPost, "after")
		old := r.rotate(everything)
		r.untilRotated(2)
		r.requestRestore(true)
		r.untilRestored(1)
		if _, ok := r.kube().Get(kubeapi.ConfigMaps, "kube-system", oldCAs); ok {
			r.Error("extension API servers trust the old CAs again")
		}
		if _, ok := r.kube().Get(kubeapi.Pods, "default", "operator"); ok {
			r.Error("a pod that may have started with the snapshot's CA was not restarted")
		}
		r.expectReplaced(old, everything)
	})
}

func TestRestoredServerDoesNotRevertKubernetesCA(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		restore := r.backUpProd()
		old := r.rotate(onlyKubernetes)
		r.untilRotated(2)
		r.expectUnchanged(func() {
			restore()
			f := r.untilFinding(prodReference, meta.DifferenceChanged)
			if remedy := cloud.AdoptRemedy("prod"); !strings.Contains(f.Accept.Refusal, remedy) || !strings.Contains(f.Enforce.Refusal, remedy) {
				r.Errorf("accepting and enforcing are not both refused with the remedy: %+v", f)
			}
			r.mustAdopt(nil)
			r.untilRotated(2)
		})
		r.expectReplaced(old, onlyKubernetes)
	})
}

func TestTalosCAFromTalosctlIsNotReverted(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		next := r.rotateByHand(onlyTalos, true, "cp-0", "w-0")
		r.expectUnchanged(func() {
			r.untilCondition(cloudv1.ConditionMachinesUnreachable, "--adopt")
			r.mustAdopt(next)
			r.untilRotated(2)
		})
	})
}

func TestAdoptionFinishesInterruptedRotation(t *testing.T) {
	for name, c := range map[string]struct {
		scope    cloudv1.RotationRequest
		switched []string
	}{
		"the worker uses the old CAs":      {everything, []string{"cp-0"}},
		"the worker uses the old Talos CA": {onlyTalos, []string{"cp-0"}},
		"the kubelets have not renewed":    {onlyKubernetes, []string{"cp-0", "w-0"}},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				r.startProd(1, 1, 0)
				old := r.prodSecrets()
				r.mustAdopt(r.rotateByHand(c.scope, false, c.switched...))
				r.timeout = 30 * time.Minute
				r.untilRotated(2)
				r.expectReplaced(old, c.scope)
			})
		})
	}
}

// rotateKubernetesByHand starts prod without cluster discovery, pauses it, and replaces its Kubernetes CA.
// Its workers then cannot renew their certificates until they reboot. It returns the old secrets.
func (r *env) rotateKubernetesByHand(workers int, finish bool) (old *talos.Secrets) {
	r.Helper()
	r.startProd(1, workers, 1)
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ClusterDiscovery.Disabled = true })
	r.until("discovery is disabled", r.current(1+workers))
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Paused = true })
	r.untilCondition(cloudv1.ConditionPaused, "")
	old = r.prodSecrets()
	r.rotateByHand(onlyKubernetes, finish, "cp-0", "w-0", "w-1")
	r.timeout = 30 * time.Minute
	return old
}

func (r *env) adoptAndResume() {
	r.Helper()
	r.mustAdopt(nil)
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Paused = false })
}

func TestLateAdoptionRebootsExpiredWorkers(t *testing.T) {
	for name, finished := range map[string]bool{"finished": true, "interrupted": false} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				old := r.rotateKubernetesByHand(2, finished)
				r.whileServerDown(func() { <-time.After(3 * 24 * time.Hour) })
				r.untilCondition(cloudv1.ConditionMachinesUnreachable, "expired")
				r.adoptAndResume()
				r.untilRotated(3)
				r.expectReplaced(old, onlyKubernetes)
				r.expectNoWipes()
			})
		})
	}
}

// An offline worker holds the rotation while the other one is up to date, and has an expired certificate.
func TestScalingSkipsExpiredWorker(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.rotateKubernetesByHand(2, true)
		offline := r.simulated(r.snapshot("prod").At("w-1"))
		r.whileServerDown(func() {
			offline.PowerOff()
			<-time.After(3 * 24 * time.Hour)
		})
		r.untilCondition(cloudv1.ConditionMachinesUnreachable, "expired")
		r.adoptAndResume()
		r.until("the server reaches w-0", func() bool { return r.snapshot("prod").At("w-0").Status.Connected })
		r.scale("prod", "w", 3)
		r.until("the apply has added w-2", func() bool { return r.snapshot("prod").Apply.HasSlot("w-2") })
		offline.PowerOn()
		r.untilRotated(4)
	})
}

// The prober's connection stays open after the certificate has expired, but no other can be opened.
func TestWorkerThatExpiresAfterAdoptionIsReported(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.rotateKubernetesByHand(1, true)
		r.adoptAndResume()
		r.untilRotated(2)
		worker := r.snapshot("prod").At("w-0")
		client, err := r.access.Client(r.Context(), worker)
		if err != nil {
			r.Fatal(err)
		}
		client.Close()
		r.whileServerDown(func() { <-time.After(time.Until(client.CertificateExpiry()) - time.Minute) })
		r.untilCondition(cloudv1.ConditionMachinesUnreachable, "needs a power cycle")
		if ready := cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, meta.ConditionReady); ready.Status == meta.ConditionTrue {
			r.Error("prod is Ready although its worker is unreachable")
		}
		r.scale("prod", "w", 2)
		r.until("the apply has added w-1", func() bool { return r.snapshot("prod").Apply.HasSlot("w-1") })
		r.simulated(worker).PowerCycle()
		r.untilRotated(3)
	})
}

func TestPatchThatAcceptsOldCAHoldsRotation(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 0)
		patch := "cluster: {acceptedCAs: [{crt: " + base64.StdEncoding.EncodeToString(r.prodSecrets().KubernetesCA()) + "}]}"
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ConfigPatches = []cloudv1.InlinePatch{{Name: "ca", Patch: patch}} })
		r.rotate(everything)
		r.untilCondition(cloudv1.ConditionRotating, "a config patch sets the Kubernetes CA")
	})
}

func TestPatchedSecretHoldsRotation(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(1)
		r.createTenant("prod", 1, 0)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "token", Patch: "machine: {token: abcdef.0123456789abcdef}"}}
		})
		r.until("prod is active", r.current(1))
		r.expectUndisturbed(func() {
			r.rotate(everything)
			r.untilCondition(cloudv1.ConditionRotating, "a config patch sets the trustd token")
		})
	})
}
