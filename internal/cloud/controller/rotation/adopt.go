package rotation

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/config"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// Adopt makes the secrets that the tenant's control plane runs with the server's own, on behalf of user
// by. It is for a cluster whose credentials were rotated by hand, or after the database was backed up.
// If some machines still use or accept a former CA, the resulting rotation finishes the change. If a
// worker's certificate has expired, it at least reboots the machines, so that the worker finds trustd again.
//
// Machines are read with the tenant's credentials or else with creds, which may be nil. Adopt changes
// none of them. It returns [cloud.ErrRefused] if there is nothing that can be adopted.
func (r *Rotator) Adopt(ctx context.Context, tenant string, creds *machineapi.Credentials, by string) (*cloudv1.Rotation, error) {
	s, err := cluster.Load(ctx, r.Store, tenant)
	if err != nil {
		return nil, err
	}
	if s.Tenant.Deleting() || !s.Bootstrap.Done {
		return nil, cloud.Refusedf("tenant %q has no running cluster, or is being deleted", tenant)
	}
	current, own, err := r.Access.TalosCredentials(ctx, tenant)
	if err != nil {
		return nil, fmt.Errorf("load the secrets of tenant %q: %w", tenant, err)
	}
	configs, firstExpiry, errUnread := r.readConfigs(ctx, s, current, own, creds)
	var source config.Provider
	var unknown []string
	for _, cfg := range configs {
		if names := current.Foreign(cfg, s.RetiredSecrets()); cfg.Machine().Type().IsControlPlane() && len(names) > len(unknown) {
			source, unknown = cfg, names
		}
	}
	switch {
	case source == nil && errUnread != nil:
		return nil, cloud.Refusedf("%v; if the Talos CA has changed, %s", errUnread, cloud.AdoptTalosRemedy(tenant))
	case source == nil:
		return nil, cloud.Refusedf("the control plane of tenant %q has no credentials that the server lacks", tenant)
	}
	adopted, err := current.Adopted(source)
	if err != nil {
		return nil, cloud.Refusedf("cannot adopt the credentials of tenant %q: %v", tenant, err)
	}
	if slices.ContainsFunc(adopted.Retired(current), func(digest string) bool { return slices.Contains(s.RetiredSecrets(), digest) }) {
		return nil, cloud.Refusedf("the control plane of tenant %q also has credentials that a rotation has replaced; correct its configuration", tenant)
	}
	rotation := adoption(s.Tenant, current, adopted, configs, firstExpiry, by)
	var prepared *talos.Secrets
	if rotation.Phase == cloudv1.RotationStaging {
		if prepared, err = adopted.RotatedAtBoot(); err != nil {
			return nil, fmt.Errorf("prepare the reboots of tenant %q: %w", tenant, err)
		}
	}
	err = r.commit(ctx, s, rotation, adopted, prepared)
	if errors.Is(err, apply.ErrRunning) || errors.Is(err, store.ErrConflict) {
		return nil, cloud.Refusedf("tenant %q is being changed; try again once its apply has finished", tenant)
	}
	if err != nil {
		return nil, err
	}
	return rotation, nil
}

// adoption returns the rotation that takes a tenant from its current secrets to the adopted ones, given
// what its machines run and when the first certificate of a worker expires, if any.
func adoption(t *cloud.Tenant, current, adopted *talos.Secrets, configs []config.Provider, firstExpiry *time.Time, by string) *cloudv1.Rotation {
	changed := cloudv1.RotationRequest{
		Talos:      !slices.Equal(current.TalosCA(), adopted.TalosCA()),
		Kubernetes: !slices.Equal(current.KubernetesCA(), adopted.KubernetesCA()),
	}
	var unfinished cloudv1.RotationRequest
	for _, cfg := range configs {
		lagging := slices.Concat(adopted.Foreign(cfg, nil), current.AlsoAccepted(cfg))
		unfinished.Talos = unfinished.Talos || (changed.Talos && slices.Contains(lagging, talos.SecretTalosCA))
		unfinished.Kubernetes = unfinished.Kubernetes || (changed.Kubernetes && slices.Contains(lagging, talos.SecretKubernetesCA))
	}
	now := time.Now()
	rotation := cloud.NewRotation(t, unfinished, by, now)
	rotation.Adopted = true
	accept(rotation, current)
	phase := cloudv1.RotationComplete
	switch {
	case unfinished.Kubernetes:
		phase = cloudv1.RotationSwitchingKubernetes
	case unfinished.Talos:
		phase = cloudv1.RotationSwitchingTalos
	case firstExpiry != nil && now.After(*firstExpiry):
		phase = cloudv1.RotationStaging
		rotation.RotationRequest = changed
	default:
		rotation.RotationRequest = changed
	}
	rotation.WorkerDeadline = firstExpiry
	enter(rotation, phase, current, adopted, now)
	return rotation
}

// readConfigs returns the configurations of the machines that respond and belong to the cluster, and the
// earliest expiry among the certificates of those that are workers, or nil if none is. The
// error describes a control-plane machine that is not among them.
func (r *Rotator) readConfigs(
	ctx context.Context, s *cluster.Snapshot, current *talos.Secrets, own machineapi.Credentials, other *machineapi.Credentials,
) (configs []config.Provider, firstExpiry *time.Time, errUnread error) {
	// The change may have kept workers from renewing their certificates. It came after the server's last one.
	own.WorkerGraceSince = s.Tenant.CreatedAt
	if last := s.Tenant.Status.Rotation; last != nil {
		own.WorkerGraceSince = last.RequestedAt
	}
	if other != nil {
		other = new(*other)
		other.WorkerGraceSince = own.WorkerGraceSince
	}
	machines := holders(s)
	read := make([]config.Provider, len(machines))
	expiries := make([]time.Time, len(machines))
	errs := make([]error, len(machines))
	cluster.ForEach(machines, func(i int, m *cloud.Machine) {
		fetch := func(c *machineapi.Client) (err error) {
			read[i], err = c.Config(ctx)
			expiries[i] = c.CertificateExpiry()
			return err
		}
		errs[i] = r.Access.CallWith(ctx, m, &own, fetch)
		if errors.Is(errs[i], machineapi.ErrUnauthorized) && other != nil {
			errs[i] = r.Access.CallWith(ctx, m, other, fetch)
		}
		if errs[i] == nil && (read[i].Machine() == nil || read[i].Cluster().ID() != current.Bundle().Cluster.ID) {
			errs[i] = machineapi.ErrForeign
		}
	})
	for i, m := range machines {
		if errs[i] != nil {
			if cluster.IsControlPlane(m) {
				errUnread = fmt.Errorf("cannot read %s: %s", cluster.Describe(m), access.Cause(errs[i]))
			}
			continue
		}
		configs = append(configs, read[i])
		expiresFirst := firstExpiry == nil || expiries[i].Before(*firstExpiry)
		if expiresFirst && !cluster.IsControlPlane(m) {
			firstExpiry = &expiries[i]
		}
	}
	return configs, firstExpiry, errUnread
}
