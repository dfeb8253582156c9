package controller

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/apply/applytest"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/provision"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// fakeApplier applies rendered configurations to simulated machines in process, so that the tenant
// controller can run in virtual time. It supports the metal provider and OpenStack workers, and does not plan.
// TestScenariosWithOpenTofu runs the same scenarios against the real applier.
type fakeApplier struct {
	Applier     // nil: Plan and RestoreState are not implemented
	fixture     *fixture
	maxParallel int
	mayTimeOut  bool // machines may fail for good during a run
	running     sync.WaitGroup

	mu      sync.Mutex
	manager *reconcile.Manager            // runs the tenant controller
	runs    map[string]context.CancelFunc // by tenant UID
	states  map[string]*fakeState         // by tenant UID
	queued  []string                      // tenant names
}

// fakeState is the OpenTofu state of a tenant. Only the tenant's current run uses it.
type fakeState struct {
	secrets  *talos.Secrets
	prepared *talos.Secrets
	machines map[string]fakeMachine // by slot
	// instances holds the OpenStack servers by slot. Each is a simulated machine.
	instances map[string]apply.ProvisionedMachine
}

type fakeMachine struct{ Group, Endpoint, config string }

// fakeConfig is the part of a main.tf.json that fakeApplier reads.
type fakeConfig struct {
	Locals struct {
		Machines map[string]struct {
			fakeMachine
			Patches []string `json:"config_patches"`
			IDs     []string `json:"hardware_ids"`
		}
		Groups map[string]struct {
			Cluster           string       `json:"cluster_name"`
			Endpoint          string       `json:"cluster_endpoint"`
			Role              cloudv1.Role `json:"machine_type"`
			TalosVersion      string       `json:"talos_version"`
			Contract          string       `json:"-"`
			KubernetesVersion string       `json:"kubernetes_version"`
			Patches           []string     `json:"config_patches"`
			Docs, Examples    bool
			KernelArgs        []string
		}
	}
	Resource struct {
		Servers map[string]struct {
			ForEach string `json:"for_each"`
		} `json:"openstack_compute_instance_v2"`
	}
}

func newFakeApplier(r *fixture, maxParallel int) *fakeApplier {
	a := &fakeApplier{fixture: r, maxParallel: maxParallel, runs: map[string]context.CancelFunc{}, states: map[string]*fakeState{}}
	r.t.Cleanup(a.running.Wait)
	return a
}

func (a *fakeApplier) Begin(_ context.Context, spec apply.Spec) error {
	ctx, state, err := a.acquire(spec)
	if err != nil {
		return err
	}
	err = a.updateRecord(spec.UID, func(tx store.Tx, rec *apply.Record) error {
		rec.Tenant = spec.Tenant
		rec.Run = &apply.Run{Trigger: spec.Trigger, Destroy: spec.Destroy, Partial: spec.Partial, Digest: spec.Digest, Started: time.Now()}
		rec.Run.Addresses = spec.Addresses
		rec.DirtySlots = slices.Compact(slices.Sorted(slices.Values(append(rec.DirtySlots, spec.Slots...))))
		if spec.Precondition != nil {
			return spec.Precondition(tx)
		}
		return nil
	})
	if err != nil {
		a.release(spec)
		return err
	}
	a.running.Go(func() {
		defer a.wake(spec.Tenant)
		defer a.release(spec)
		// The earlier stages are subsets of the last.
		err := a.run(ctx, spec, spec.Stages[len(spec.Stages)-1], state)
		if err != nil && !errors.Is(err, context.Canceled) && (!a.mayTimeOut || !errors.Is(err, context.DeadlineExceeded)) {
			a.fixture.t.Errorf("apply tenant %s: %v", spec.Tenant, err)
		}
		if err := a.finish(spec, state, err == nil); err != nil {
			a.fixture.t.Error(err)
		}
	})
	return nil
}

func (a *fakeApplier) acquire(spec apply.Spec) (context.Context, *fakeState, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.runs[spec.UID] != nil {
		return nil, nil, apply.ErrRunning
	}
	if a.maxParallel > 0 && len(a.runs) >= a.maxParallel {
		a.queued = append(a.queued, spec.Tenant)
		return nil, nil, apply.ErrSaturated
	}
	if a.states[spec.UID] == nil {
		secrets, err := talos.NewSecrets(secretsVersion)
		if err != nil {
			return nil, nil, err
		}
		a.fixture.secrets.publish(spec.Tenant, secrets)
		a.states[spec.UID] = &fakeState{secrets: secrets, machines: map[string]fakeMachine{}, instances: map[string]apply.ProvisionedMachine{}}
	}
	// A run that times out fails the test: the controller must exclude unreachable machines.
	ctx, cancel := context.WithTimeout(a.fixture.t.Context(), virtualTimeout/2)
	a.runs[spec.UID] = cancel
	return ctx, a.states[spec.UID], nil
}

func (a *fakeApplier) release(spec apply.Spec) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.runs[spec.UID]()
	delete(a.runs, spec.UID)
	for _, tenant := range a.queued {
		a.manager.Wake(TenantName, tenant)
	}
	a.queued = nil
}

func (a *fakeApplier) wake(tenant string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.manager.Wake(TenantName, tenant)
}

// run forgets the machines that the stage no longer has, and configures the others.
func (a *fakeApplier) run(ctx context.Context, spec apply.Spec, stage tofu.Stage, state *fakeState) error {
	select {
	case <-time.After(time.Second): // OpenTofu starts and plans, in virtual time.
	case <-ctx.Done():
		return ctx.Err()
	}
	var want fakeConfig
	if err := json.Unmarshal(stage.Config, &want); err != nil {
		return err
	}
	if err := a.applyInstances(spec, want, state); err != nil {
		return err
	}
	for slot := range state.machines {
		if _, keep := want.Locals.Machines[slot]; keep || slices.Contains(stage.Exclude, provision.MachineAddress(slot)) {
			continue
		}
		if !spec.Guard.All && !slices.Contains(spec.Guard.Slots, slot) {
			return fmt.Errorf("the plan guard does not allow destroying %s", slot)
		}
		delete(state.machines, slot)
	}
	for _, slot := range slices.Sorted(maps.Keys(want.Locals.Machines)) {
		patched := want.Locals.Machines[slot]
		if slices.Contains(stage.Exclude, provision.MachineAddress(slot)) {
			continue
		}
		m := patched.fakeMachine
		text, err := talos.Generate(talos.ConfigInput(want.Locals.Groups[m.Group]), state.secrets)
		if err == nil {
			text, err = talos.Patch(text, patched.Patches)
		}
		if err != nil {
			return err
		}
		if m.config = string(text); m == state.machines[slot] {
			continue
		}
		err = retry(ctx, func() error {
			return a.configure(ctx, m.Endpoint, cloudv1.ParseIdentity(patched.IDs), state.secrets, text)
		})
		if err != nil {
			return err
		}
		state.machines[slot] = m
	}
	return nil
}

// applyInstances destroys the instances that want lacks, and creates those that do not exist.
func (a *fakeApplier) applyInstances(spec apply.Spec, want fakeConfig, state *fakeState) error {
	var wanted []string
	for _, servers := range want.Resource.Servers {
		// The first list in the expression holds the wanted slots.
		var slots []string
		list := servers.ForEach[strings.Index(servers.ForEach, "["):]
		if err := json.NewDecoder(strings.NewReader(list)).Decode(&slots); err != nil {
			return err
		}
		wanted = append(wanted, slots...)
	}
	sim := a.fixture.sim
	for slot, instance := range state.instances {
		address := netip.MustParseAddr(instance.Address)
		switch {
		case sim.Machine(address) == nil:
			delete(state.instances, slot)
		case slices.Contains(wanted, slot):
		case !spec.Guard.All && !slices.Contains(spec.Guard.Slots, slot):
			return fmt.Errorf("the plan guard does not allow destroying the instance of %s", slot)
		default:
			delete(state.instances, slot)
			if err := sim.Remove(address); err != nil {
				return err
			}
		}
	}
	for _, slot := range wanted {
		if _, exists := state.instances[slot]; exists {
			continue
		}
		userData, errConfig := talos.Generate(talos.ConfigInput(want.Locals.Groups[cluster.SlotGroup(slot)]), state.secrets)
		addresses, errAddress := talosim.FreeAddresses(1)
		if err := errors.Join(errConfig, errAddress); err != nil {
			return err
		}
		if _, err := sim.Add(talosim.MachineSpec{Address: addresses[0], Hostname: spec.Tenant + "-" + slot, UserData: string(userData)}); err != nil {
			return err
		}
		state.instances[slot] = apply.ProvisionedMachine{Slot: slot, ID: addresses[0].String(), Address: addresses[0].String()}
	}
	return nil
}

// configure checks a machine's identity and sends it a configuration, as the provider does.
func (a *fakeApplier) configure(ctx context.Context, address string, id cloudv1.Identity, secrets *talos.Secrets, config []byte) error {
	ca, cert, key, err := secrets.ClientCredentials(time.Hour)
	if err != nil {
		return err
	}
	target, err := a.fixture.dialer.Target(address, "", machineapi.Credentials{CA: ca, Certificate: cert, Key: key})
	if err != nil {
		return err
	}
	return target.Do(ctx, func(ctx context.Context, c *machineapi.Client) error {
		if err := c.Verify(ctx, id); err != nil {
			return err
		}
		_, err := c.Apply(ctx, config, machineapi.ApplyAuto)
		return err
	})
}

// retry repeats an operation until it succeeds or the run is interrupted, as the provider does.
func retry(ctx context.Context, operation func() error) error {
	for operation() != nil {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Second):
		}
	}
	return nil
}

// finish records the end of a run that either succeeded or was interrupted.
func (a *fakeApplier) finish(spec apply.Spec, state *fakeState, succeeded bool) error {
	return a.updateRecord(spec.UID, func(_ store.Tx, rec *apply.Record) error {
		rec.Run, rec.Applied, rec.State = nil, "", &apply.StateInfo{}
		rec.Slots = slices.Sorted(maps.Keys(state.machines))
		rec.Provisioned = nil
		for _, slot := range slices.Sorted(maps.Keys(state.instances)) {
			rec.Provisioned = append(rec.Provisioned, state.instances[slot])
		}
		rec.Last = &apply.RunResult{Destroy: spec.Destroy, Digest: spec.Digest, Result: string(tofu.Succeeded), At: time.Now()}
		switch {
		case !succeeded:
			rec.Last.Result = string(tofu.Interrupted)
		case !spec.Destroy:
			rec.Applied = spec.Digest
		case !spec.Partial:
			rec.DirtySlots = nil
		}
		return nil
	})
}

func (a *fakeApplier) updateRecord(uid string, change func(store.Tx, *apply.Record) error) error {
	return a.fixture.store.Update(context.Background(), func(tx store.Tx) error {
		rec, err := apply.ReadRecord(tx, uid)
		if err != nil {
			return err
		}
		return errors.Join(change(tx, rec), applytest.WriteRecord(tx, rec))
	})
}

func (a *fakeApplier) Interrupt(_ context.Context, uid string) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if cancel := a.runs[uid]; cancel != nil {
		cancel()
	}
	return nil
}

func (a *fakeApplier) IsActive(uid string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.runs[uid] != nil
}

func (a *fakeApplier) HasBacklog() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.queued) > 0
}

func (a *fakeApplier) TenantSecrets(ctx context.Context, tenant string) (*talos.Secrets, error) {
	return a.fixture.secrets.TenantSecrets(ctx, tenant)
}

func (a *fakeApplier) SetSecrets(_ context.Context, t *cloud.Tenant, secrets, prepared *talos.Secrets, commit func(store.Tx) error) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.runs[t.UID] != nil {
		return apply.ErrRunning
	}
	err := a.updateRecord(t.UID, func(tx store.Tx, rec *apply.Record) error {
		rec.Applied = ""
		return commit(tx)
	})
	if err == nil {
		a.states[t.UID].secrets = secrets
		a.states[t.UID].prepared = prepared
		a.fixture.secrets.publish(t.Name, secrets)
	}
	return err
}

func (a *fakeApplier) PreparedSecrets(_ context.Context, t *cloud.Tenant) (*talos.Secrets, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if prepared := a.states[t.UID].prepared; prepared != nil {
		return prepared, nil
	}
	return nil, store.ErrNotFound
}

func (*fakeApplier) Settle(context.Context, string, string) error { return nil }
func (*fakeApplier) Erase(context.Context, string) error          { return nil }
func (*fakeApplier) CheckDrift(apply.Spec) bool                   { return false }
