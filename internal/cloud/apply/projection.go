package apply

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/provider"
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
		Mode      string `json:"mode"`
		Type      string `json:"type"`
		Instances []struct {
			Key        any             `json:"index_key"`
			Status     string          `json:"status"`
			Attributes json.RawMessage `json:"attributes"`
		} `json:"instances"`
	} `json:"resources"`
}

func parseState(raw []byte, machines Machines) (*projection, error) {
	var v stateJSON
	if err := json.Unmarshal(raw, &v); err != nil || v.Version != 4 {
		return nil, errors.New("unsupported state format: want version 4")
	}
	h := &projection{slots: map[string]bool{}}
	for _, r := range v.Resources {
		for _, i := range r.Instances {
			if r.Mode != "managed" {
				continue
			}
			err := h.read(r.Type, i.Key, i.Attributes)
			if slot, ok := i.Key.(string); ok && err == nil && machines != nil {
				var m provider.Machine
				if m, ok, err = machines.Machine(r.Type, i.Attributes); ok {
					h.provisioned = append(h.provisioned, ProvisionedMachine{Slot: slot, ID: m.ID, Address: m.Address, Fingerprint: m.Fingerprint, Tainted: i.Status == "tainted"})
				}
			}
			if err != nil {
				return nil, fmt.Errorf("read %s from the state: %w", r.Type, err)
			}
		}
	}
	slices.SortFunc(h.provisioned, func(a, b ProvisionedMachine) int { return strings.Compare(a.Slot, b.Slot) })
	return h, nil
}

func (h *projection) read(kind string, key any, attributes json.RawMessage) error {
	switch kind {
	case "talos_machine_configuration_apply":
		if slot, ok := key.(string); ok {
			h.slots[slot] = true
		}
	case "talos_machine_secrets":
		var a struct {
			MachineSecrets json.RawMessage `json:"machine_secrets"`
		}
		if err := json.Unmarshal(attributes, &a); err != nil {
			return err
		}
		secrets, err := talos.SecretsFromState(a.MachineSecrets)
		if err != nil {
			return err
		}
		h.secrets = secrets
	}
	return nil
}

func (rec *Record) setProjection(h *projection) {
	rec.Slots, rec.Provisioned = slices.Sorted(maps.Keys(h.slots)), h.provisioned
	rec.Projected = h.version
}

// pull decrypts and parses the state version that grant selects. It returns nil if the tenant has
// no state.
func (s *Service) pull(ctx context.Context, grant readGrant) (*projection, error) {
	uid := grant.uid
	var rec *Record
	var passphrase string
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		if rec, err = ReadRecord(r, uid); err != nil || rec.State == nil || rec.State.Deleted {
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
	password, revoke := s.grantRead(grant)
	defer revoke()
	raw, err := tofu.Pull(ctx, s.Tofu, s.template, s.url+"/api/v1/tenants/"+rec.Tenant+"/state", "reader", password, passphrase)
	if err != nil {
		return nil, fmt.Errorf("read the state of tenant %q: %w", rec.Tenant, err)
	}
	h, err := parseState(raw, s.Machines)
	if err != nil {
		return nil, fmt.Errorf("tenant %q: %w", rec.Tenant, err)
	}
	h.version = rec.State.Version
	return h, nil
}

// project pulls the current state and caches its secrets.
func (s *Service) project(ctx context.Context, uid string) (*projection, error) {
	h, err := s.pull(ctx, readGrant{uid: uid})
	if h != nil && h.secrets != nil {
		s.secrets.Store(uid, h.secrets)
	}
	return h, err
}

// TenantSecrets returns a tenant's secrets, which are decrypted from its state and cached only in
// memory. It returns ErrNoSecrets before the first apply, and store.ErrNotFound if the tenant does
// not exist.
func (s *Service) TenantSecrets(ctx context.Context, tenant string) (*talos.Secrets, error) {
	var uid string
	err := s.Store.View(ctx, func(r store.Reader) error {
		t, err := cloud.Tenants.Get(r, tenant)
		if err == nil {
			uid = t.UID
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("tenant %q: %w", tenant, err)
	}
	if known, ok := s.secrets.Load(uid); ok {
		return known.(*talos.Secrets), nil
	}
	// The pull continues if ctx is canceled, so that the next caller finds the result cached.
	result := s.pulls.DoChan(uid, func() (h any, err error) {
		err = panics.Catch(func() (err error) {
			h, err = s.project(s.ctx, uid)
			return err
		})
		return h, err
	})
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case r := <-result:
		if r.Err != nil {
			return nil, r.Err
		}
		if h := r.Val.(*projection); h != nil && h.secrets != nil {
			return h.secrets, nil
		}
		return nil, ErrNoSecrets
	}
}
