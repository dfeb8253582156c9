package apply

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// projection is the part of a tenant's state that the server uses.
type projection struct {
	// slots is the set of slots whose machine has been configured.
	slots       map[string]bool
	provisioned []ProvisionedMachine
	secrets     *talos.Secrets // nil until generated
	version     int64          // state version
}

// stateJSON is a subset of the raw state file format, which "tofu state pull" prints.
// terraform-json only covers "tofu show", which needs the providers to be running.
type stateJSON struct {
	Version   int `json:"version"`
	Resources []struct {
		Mode      string         `json:"mode"`
		Type      string         `json:"type"`
		Instances []instanceJSON `json:"instances"`
	} `json:"resources"`
}

type instanceJSON struct {
	Key        any             `json:"index_key"`
	Status     string          `json:"status"`
	Attributes json.RawMessage `json:"attributes"`
}

func parseState(raw []byte, machines Machines) (*projection, error) {
	var v stateJSON
	if err := json.Unmarshal(raw, &v); err != nil || v.Version != 4 {
		return nil, errors.New("unsupported state format: want version 4")
	}
	p := &projection{slots: map[string]bool{}}
	for _, r := range v.Resources {
		if r.Mode != "managed" {
			continue
		}
		for _, instance := range r.Instances {
			err := p.readTalos(r.Type, instance)
			if err == nil && machines != nil {
				err = p.readMachine(machines, r.Type, instance)
			}
			if err != nil {
				return nil, fmt.Errorf("read %s from the state: %w", r.Type, err)
			}
		}
	}
	slices.SortFunc(p.provisioned, func(a, b ProvisionedMachine) int { return strings.Compare(a.Slot, b.Slot) })
	return p, nil
}

// readMachine adds the instance if it is a machine that a provider created.
func (p *projection) readMachine(machines Machines, kind string, instance instanceJSON) error {
	slot, ok := instance.Key.(string)
	if !ok {
		return nil
	}
	m, ok, err := machines.Machine(kind, instance.Attributes)
	if err != nil || !ok {
		return err
	}
	p.provisioned = append(p.provisioned, ProvisionedMachine{
		Slot: slot, ID: m.ID, Address: m.Address, Fingerprint: m.Fingerprint, Tainted: instance.Status == "tainted",
	})
	return nil
}

// readTalos adds the instance if it is a machine configuration or the tenant's secrets.
func (p *projection) readTalos(kind string, instance instanceJSON) error {
	switch kind {
	case "talos_machine_configuration_apply":
		if slot, ok := instance.Key.(string); ok {
			p.slots[slot] = true
		}
	case "talos_machine_secrets":
		var a struct {
			MachineSecrets json.RawMessage `json:"machine_secrets"`
		}
		if err := json.Unmarshal(instance.Attributes, &a); err != nil {
			return err
		}
		secrets, err := talos.SecretsFromState(a.MachineSecrets)
		if err != nil {
			return err
		}
		p.secrets = secrets
	}
	return nil
}

func (rec *Record) setProjection(p *projection) {
	rec.Slots = slices.Sorted(maps.Keys(p.slots))
	rec.Provisioned = p.provisioned
	rec.ProjectedVersion = p.version
}

// pull decrypts and parses the state version that grant selects. It returns nil if the tenant has
// no state.
func (s *Service) pull(ctx context.Context, grant readGrant) (*projection, error) {
	uid := grant.uid
	var rec *Record
	var passphrase string
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		rec, err = ReadRecord(r, uid)
		// A deleted state has no current version, but keeps its earlier ones.
		if err != nil || rec.State == nil || (rec.State.Deleted && grant.version == 0) {
			return err
		}
		passphrase, err = readPassphrase(r, s.Root, uid)
		return err
	})
	if err != nil || passphrase == "" {
		return nil, err
	}
	if err := s.repairTemplate(ctx); err != nil {
		return nil, err
	}
	// A rotation may store a version with another passphrase before OpenTofu asks for it.
	grant.version = cmp.Or(grant.version, rec.State.Version)
	password, revoke := s.grantRead(grant)
	defer revoke()
	raw, err := tofu.Pull(ctx, s.Tofu, s.template, s.url+"/api/v1/tenants/"+rec.Tenant+"/state", "reader", password, passphrase)
	if err != nil {
		return nil, fmt.Errorf("read the state of tenant %q: %w", rec.Tenant, err)
	}
	p, err := parseState(raw, s.Machines)
	if err != nil {
		return nil, fmt.Errorf("tenant %q: %w", rec.Tenant, err)
	}
	p.version = rec.State.Version
	return p, nil
}

// project pulls the current state and caches its secrets.
func (s *Service) project(ctx context.Context, uid string) (*projection, error) {
	p, err := s.pull(ctx, readGrant{uid: uid})
	if p != nil && p.secrets != nil {
		s.secrets.Store(uid, p.secrets)
	}
	return p, err
}

// TenantSecrets returns a tenant's secrets, which are decrypted from its state and cached only in
// memory. It returns ErrNoSecrets before the first apply, and store.ErrNotFound if the tenant does
// not exist.
func (s *Service) TenantSecrets(ctx context.Context, tenant string) (*talos.Secrets, error) {
	var t *cloud.Tenant
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		t, err = cloud.Tenants.Get(r, tenant)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("tenant %q: %w", tenant, err)
	}
	rotation := t.Status.Rotation
	cached, _ := s.secrets.Load(t.UID)
	secrets, ok := cached.(*talos.Secrets)
	if !ok || !secrets.IsCurrent(rotation) { // Another replica may have rotated them.
		if secrets, err = s.loadSecrets(ctx, t.UID); err != nil {
			return nil, err
		}
		if !secrets.IsCurrent(rotation) {
			return nil, fmt.Errorf("the secrets of tenant %q changed while they were being loaded", tenant)
		}
	}
	current := secrets.During(rotation)
	s.secrets.CompareAndSwap(t.UID, secrets, current)
	return current, nil
}

// loadSecrets returns the secrets in the current state, and caches them.
func (s *Service) loadSecrets(ctx context.Context, uid string) (*talos.Secrets, error) {
	// The pull continues if ctx is canceled, so that the next caller finds the result cached.
	result := s.pulls.DoChan(uid, func() (p any, err error) {
		err = panics.Catch(func() (err error) {
			p, err = s.project(s.ctx, uid)
			return err
		})
		return p, err
	})
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case r := <-result:
		if r.Err != nil {
			return nil, r.Err
		}
		if p := r.Val.(*projection); p != nil && p.secrets != nil {
			return p.secrets, nil
		}
		return nil, ErrNoSecrets
	}
}
