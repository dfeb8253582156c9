// Package rotation replaces a tenant's CAs, keys and tokens.
//
// Inputs: a snapshot with the tenant's status.rotation, its secrets, and live checks of its machines.
//
// Outputs: the phases of status.rotation, each stored in one transaction with its secrets; the trustd
// token that workers stage; evictions and other changes in Kubernetes; the rotation record; the Rotating condition.
//
// A phase only changes the desired configuration, which package rollout delivers under its usual rules.
// Machines in adjacent phases work together, so a rotation can stop anywhere.
// The next phase begins once every machine has its configuration and accepts that phase's credentials.
package rotation

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/store"
)

// passTimeout bounds the requests to machines and Kubernetes in one step.
const passTimeout = time.Minute

// Vault stores tenants' secrets. It is implemented by apply.Service.
type Vault interface {
	SetSecrets(ctx context.Context, t *cloud.Tenant, secrets, prepared *talos.Secrets, commit func(store.Tx) error) error
	PreparedSecrets(ctx context.Context, t *cloud.Tenant) (*talos.Secrets, error)
}

// Rotator performs rotations. All fields are required.
type Rotator struct {
	Store  store.Store
	Vault  Vault
	Access *access.Cache
	Logger *slog.Logger
	Timing cluster.Timing
}

// Progress is the state of a rotation after a step.
type Progress struct {
	cluster.Result
	// Advanced is true if another phase has begun, which makes the snapshot obsolete.
	Advanced bool
	// Unfinished describes the work that remains, or is empty.
	Unfinished string
}

// errUnderWay marks a wait that ends without the operator's help.
var errUnderWay = errors.New("waiting")

// Step advances the tenant's rotation, if it has one. A failure is reported in the result and retried, so
// that it holds up nothing but the rotation.
func (r *Rotator) Step(ctx context.Context, s *cluster.Snapshot) Progress {
	rotation := s.Tenant.Status.Rotation
	if rotation == nil {
		return Progress{}
	}
	ctx, cancel := context.WithTimeout(ctx, passTimeout)
	defer cancel()
	err := r.step(ctx, s)
	if err == nil {
		return Progress{Result: rotating("", "", 0), Advanced: rotation.Active()}
	}
	message := fmt.Sprintf("%s: %v", describe(rotation), err)
	hasWorkers := slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return !cluster.IsControlPlane(m) })
	if deadline := rotation.WorkerDeadline; deadline != nil && hasWorkers {
		message += fmt.Sprintf("; from %s on, talosctl may not reach a worker until the rotation has rebooted it, so resolve any halt or pause",
			deadline.Format(time.RFC3339))
	}
	if errors.Is(err, errUnderWay) || errors.Is(err, access.ErrLoading) {
		return Progress{Result: rotating(cloudv1.ReasonRotating, message, r.Timing.Settle), Unfinished: message}
	}
	if rotation.Cancelable() {
		message += fmt.Sprintf(`; to keep the current credentials, run "freehold rotate tenant %s --cancel"`, s.Tenant.Name)
	}
	return Progress{Result: rotating(cloudv1.ReasonWaiting, message, r.Timing.ProbeInterval), Unfinished: message}
}

func rotating(reason, message string, after time.Duration) cluster.Result {
	return cluster.Result{Conditions: []meta.Condition{cluster.Abnormal(cloudv1.ConditionRotating, reason, message, "NotRotating")}, After: after}
}

// step returns nil if it has begun the next phase, or if nothing remains to be done.
func (r *Rotator) step(ctx context.Context, s *cluster.Snapshot) error {
	if s.Restore != nil {
		if s.Tenant.Status.Rotation.Active() {
			return fmt.Errorf("%w for the restore of etcd", errUnderWay)
		}
		return nil
	}
	work, err := r.readWork(ctx, s.Tenant)
	if err != nil {
		return err
	}
	if err := r.purgeKubernetes(ctx, s, work); err != nil {
		return err
	}
	// The old CA can be revoked while pods still restart. A reboot has to wait: until kube-proxy and its
	// like have restarted, they do not learn where a drain moves other pods.
	rotation := s.Tenant.Status.Rotation
	if err := r.restartPods(ctx, s, work); err != nil && !acceptsOldKubernetesCA(rotation) {
		return err
	}
	if !rotation.Active() {
		return nil
	}
	desired, err := r.Access.DesiredByGroup(ctx, s)
	if err != nil {
		return err
	}
	members, err := r.awaitMachines(ctx, s, desired)
	if err != nil {
		return err
	}
	return r.advance(ctx, s, members)
}

// advance begins the next phase, provided that the members accept its credentials.
func (r *Rotator) advance(ctx context.Context, s *cluster.Snapshot, members []*cloud.Machine) error {
	current, _, err := r.Access.TalosCredentials(ctx, s.Tenant.Name)
	if err != nil {
		return err
	}
	rotation := *s.Tenant.Status.Rotation
	next := nextPhase(&rotation)
	secrets, prepared, err := r.secretsFor(ctx, s.Tenant, next, current)
	if err != nil {
		return err
	}
	enter(&rotation, next, current, secrets, time.Now())
	setWorkerDeadline(&rotation, s.Tenant.Spec.ClusterDiscovery, time.Now())
	if err := r.verify(ctx, s, members, secrets.During(&rotation)); err != nil {
		return err
	}
	switch next {
	case cloudv1.RotationTrusting:
		accept(&rotation, prepared)
	case cloudv1.RotationRebooting:
		if err := r.stageToken(ctx, members, secrets.TrustdToken()); err != nil {
			return err
		}
	}
	return r.commit(ctx, s, &rotation, secrets, prepared)
}

// secretsFor returns the secrets of the next phase of t, and those that later phases will use, if any.
func (r *Rotator) secretsFor(
	ctx context.Context, t *cloud.Tenant, next cloudv1.RotationPhase, current *talos.Secrets,
) (secrets, prepared *talos.Secrets, err error) {
	switch next {
	case cloudv1.RotationTrusting:
		prepared, err = current.Rotated(t.Status.Rotation.RotationRequest)
	case cloudv1.RotationSwitchingTalos:
		if prepared, err = r.Vault.PreparedSecrets(ctx, t); err != nil {
			return nil, nil, err
		}
		return current.WithTalosCAOf(prepared), prepared, nil
	case cloudv1.RotationRevokingTalos:
		if t.Status.Rotation.Kubernetes {
			prepared, err = r.Vault.PreparedSecrets(ctx, t)
		}
	case cloudv1.RotationStaging:
		prepared, err = current.RotatedAtBoot()
	case cloudv1.RotationSwitchingKubernetes, cloudv1.RotationRebooting:
		secrets, err = r.Vault.PreparedSecrets(ctx, t)
		return secrets, nil, err
	}
	return current, prepared, err
}

// commit stores a rotation together with its secrets. It fails if the inputs of s have changed.
func (r *Rotator) commit(ctx context.Context, s *cluster.Snapshot, rotation *cloudv1.Rotation, secrets, prepared *talos.Secrets) error {
	err := r.Vault.SetSecrets(ctx, s.Tenant, secrets.During(rotation), prepared, func(tx store.Tx) error {
		current, err := cluster.Read(tx, s.Tenant.Name)
		if err != nil {
			return err
		}
		if current.Inputs() != s.Inputs() || current.Tenant.Deleting() {
			return store.ErrConflict
		}
		current.Tenant.Status.Rotation = rotation
		if err := cloud.Tenants.Update(tx, current.Tenant); err != nil {
			return err
		}
		if err := kubernetesRecord.Update(tx, s.Tenant.UID, func(w *kubernetesWork) { w.track(current) }); err != nil {
			return err
		}
		return cloud.InvalidateReady(tx, s.Tenant.Name)
	})
	if err != nil {
		return fmt.Errorf("store the tenant's secrets: %w", err)
	}
	r.Logger.InfoContext(ctx, "rotating credentials", "tenant", s.Tenant.Name, "rotation", rotation.ID, "phase", rotation.Phase)
	return nil
}
