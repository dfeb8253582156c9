package provision

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/tofu"
)

// MachineAddress returns the address of the OpenTofu resource that configures a slot's machine.
func MachineAddress(slot string) string {
	return fmt.Sprintf("talos_machine_configuration_apply.machine[%q]", slot)
}

// rendered is a tenant's OpenTofu configuration.
type rendered struct {
	blocker  string // if set, why there is nothing to apply yet
	config   []byte
	digest   string
	stages   []tofu.Stage
	slots    []string // sorted
	exclude  []string // addresses of resources that the apply must not touch
	imports  []string // slots whose machines may exist outside the state
	deferred deferred
}

// deferred describes the machines that an apply has to leave out.
type deferred struct {
	update   []string // configured, but unreachable
	join     []string // not configured yet, and unreachable
	noDisk   []string // without an install disk
	media    []string // booted from unsuitable media
	settings []string // with invalid settings
}

func (d deferred) String() string {
	var parts []string
	add := func(action string, machines []string) {
		if len(machines) > 0 {
			parts = append(parts, "waiting to "+action+" unreachable machines: "+cluster.Summarize(machines))
		}
	}
	add("update", d.update)
	add("add", d.join)
	if len(d.noDisk) > 0 {
		parts = append(parts, "no install disk for "+cluster.Summarize(d.noDisk))
	}
	if len(d.media) > 0 {
		parts = append(parts, "cannot install "+cluster.Summarize(d.media))
	}
	if len(d.settings) > 0 {
		parts = append(parts, "cannot use the settings of "+cluster.Summarize(d.settings))
	}
	return strings.Join(parts, "; ")
}

// goal identifies the configuration together with its exclusions. It is stored in the apply record.
func (r *rendered) goal() string {
	if len(r.exclude) == 0 {
		return r.digest
	}
	return r.digest + " without " + strings.Join(r.exclude, ", ")
}

func (r *rendered) applied(rec *apply.Record) bool {
	return rec.Applied == r.digest || rec.Applied == r.goal()
}

// structural reports whether applying r adds or removes anything.
func (r *rendered) structural(rec *apply.Record) bool {
	return rec.State == nil || !slices.Equal(r.slots, rec.Slots)
}

// renderDuring returns the configuration to apply while a rollout has the given progress.
func (p *Provisioner) renderDuring(s *cluster.Snapshot, progress rollout.Progress) (*rendered, error) {
	cfg, err := p.render(s, progress.Outdated)
	if err != nil || progress.JoinPatches == nil || !cfg.structural(s.Apply) {
		return cfg, err
	}
	// The patches are only for new machines. They would downgrade a member that is up to date.
	members := map[string]bool{}
	for _, m := range s.Machines {
		members[cluster.Slot(m)] = s.Configured(m)
	}
	return p.render(s.WithPatches(progress.JoinPatches), members)
}

// render returns the tenant's OpenTofu configuration. It is deterministic: equal snapshots produce
// equal bytes. The outdated slots are excluded from the apply, because a rollout updates them.
func (p *Provisioner) render(s *cluster.Snapshot, outdated map[string]bool) (*rendered, error) {
	cfg, machines := selectMachines(s, outdated)
	if cfg.blocker != "" {
		return cfg, nil
	}
	rec := s.Apply
	provisioners := s.Provisioners(p.Modules)
	endpoint := endpointExpr(s, provisioners)
	var instances []provider.Slot
	for _, g := range s.Groups {
		if provisioners[cluster.GroupName(g)] != nil && s.AwaitsSettings(g, p.Modules) == "" {
			instances = append(instances, instanceSlots(s, g)...)
		}
	}
	// A machine cannot be created without the endpoint, which is part of its user data.
	instances = cluster.Filter(instances, func(slot provider.Slot) bool { return endpoint != "" || s.At(slot.Key) != nil })
	for _, slot := range instances {
		if s.At(slot.Key) == nil {
			cfg.slots = append(cfg.slots, slot.Key)
		}
		if slot.Untracked {
			cfg.imports = append(cfg.imports, slot.Key)
		}
	}
	slices.Sort(cfg.slots)
	controlPlane := slices.ContainsFunc(machines, cluster.IsControlPlane)
	if len(rec.Slots) == 0 && (s.Bootstrap.Slot == "" || !controlPlane) && !changesInstances(s, instances) {
		cfg.blocker = cmp.Or(cfg.deferred.String(), "there is no control-plane machine yet")
		if controlPlane && s.EndpointHost() != "" {
			cfg.blocker = strings.TrimPrefix(cfg.deferred.String()+"; "+s.DescribeEndpointWait(), "; ")
		}
		return cfg, nil
	}
	slots := withAddresses(instances, machines)
	doc, err := p.buildDocument(s, slots, endpoint)
	if err != nil {
		return nil, err
	}
	// Surplus instances that are missing from the state must be imported in one stage, so that the
	// next can destroy them.
	withSurplus := doc.encode()
	cfg.config = withSurplus
	if slices.ContainsFunc(slots, func(slot provider.Slot) bool { return slot.Surplus }) {
		for i := range slots {
			slots[i].Prune = slots[i].Surplus
		}
		if doc, err = p.buildDocument(s, slots, endpoint); err != nil {
			return nil, err
		}
		cfg.config = doc.encode()
	}
	cfg.digest = fmt.Sprintf("%x", sha256.Sum256(cfg.config))
	if rec.State == nil {
		// Store the secrets first, so that a killed run cannot leave a machine whose keys are lost.
		cfg.stages = append(cfg.stages, tofu.Stage{Name: "secrets", Config: p.newDocument(s).encode()})
	}
	if !bytes.Equal(withSurplus, cfg.config) {
		cfg.stages = append(cfg.stages, tofu.Stage{Name: "import", Config: withSurplus, Exclude: cfg.exclude})
	}
	cfg.stages = append(cfg.stages, tofu.Stage{Name: "machines", Config: cfg.config, Exclude: cfg.exclude})
	return cfg, nil
}

// selectMachines returns the bound machines that belong in the configuration, and a rendered value
// that so far holds only their slots and exclusions.
func selectMachines(s *cluster.Snapshot, outdated map[string]bool) (cfg *rendered, machines []*cloud.Machine) {
	cfg = &rendered{}
	exclude := func(slot string) { cfg.exclude = append(cfg.exclude, MachineAddress(slot)) }
	rotation := s.Tenant.Status.Rotation
	workersMayBeExpired := rotation.Active() && !rotation.Cancelable()
	var unprobed []string
	for _, m := range s.Machines {
		slot := cluster.Slot(m)
		configured := s.Configured(m)
		disconnected := cluster.Disconnected(m)
		installUndecided := m.Status.Maintenance && m.Status.Install == nil && !cluster.Provisioned(m)
		removal := s.Removals.Of(slot)
		switch {
		case removal != nil && (removal.Destroyable || !s.InState(m)):
			continue
		case removal != nil && configured:
			// A change could reboot it against the quorum rule, or configure it again after its reset.
			exclude(slot)
		case configured && disconnected:
			exclude(slot)
			cfg.deferred.update = append(cfg.deferred.update, cluster.Describe(m))
		case outdated[slot]:
			exclude(slot)
		case disconnected:
			cfg.deferred.join = append(cfg.deferred.join, cluster.Describe(m))
			continue
		case cluster.InstallProblem(m) != "":
			list := &cfg.deferred.noDisk
			if cloud.SettingsOf(m).Error != "" {
				list = &cfg.deferred.settings
			} else if m.Status.Install.WrongMedia {
				list = &cfg.deferred.media
			}
			*list = append(*list, cluster.Describe(m)+": "+cluster.InstallProblem(m))
			if !configured {
				continue
			}
			exclude(slot)
		case configured && m.Status.Maintenance:
			exclude(slot) // Package join configures it, after removing its former etcd member.
		case configured && workersMayBeExpired && !cluster.IsControlPlane(m):
			exclude(slot) // The provider refuses an expired certificate. The rollout updates the worker.
		case !configured && (!m.Status.Connected || installUndecided):
			unprobed = append(unprobed, cluster.Describe(m))
			continue
		}
		machines = append(machines, m)
		cfg.slots = append(cfg.slots, slot)
	}
	if len(unprobed) > 0 {
		cfg.blocker = "waiting for the first probe of " + cluster.Summarize(unprobed)
	}
	return cfg, machines
}

// instanceSlots returns the slots for which g's provider should have, or may have, an instance.
func instanceSlots(s *cluster.Snapshot, g *cloud.NodeGroup) (out []provider.Slot) {
	for _, m := range s.Members(cluster.GroupName(g)) {
		if slot := cluster.Slot(m); !s.Removals.Destroyable(slot) {
			out = append(out, provider.Slot{Key: slot})
		}
	}
	free := s.FreeSlots(g)
	untracked := s.UntrackedSlots(cluster.GroupName(g))
	for _, slot := range free {
		out = append(out, provider.Slot{Key: slot, Untracked: slices.Contains(untracked, slot)})
	}
	for _, slot := range untracked {
		if !slices.Contains(free, slot) {
			out = append(out, provider.Slot{Key: slot, Untracked: true, Surplus: true})
		}
	}
	slices.SortFunc(out, func(a, b provider.Slot) int { return strings.Compare(a.Key, b.Key) })
	return out
}

// changesInstances reports whether applying these slots creates, imports or destroys an instance.
func changesInstances(s *cluster.Snapshot, slots []provider.Slot) bool {
	wanted := map[string]bool{}
	for _, slot := range slots {
		if s.At(slot.Key) == nil {
			return true
		}
		wanted[slot.Key] = true
	}
	return slices.ContainsFunc(s.Apply.Provisioned, func(m apply.ProvisionedMachine) bool { return !wanted[m.Slot] })
}

// withAddresses merges the machines into slots. Only slots with an address get configured.
func withAddresses(slots []provider.Slot, machines []*cloud.Machine) []provider.Slot {
	for _, m := range machines {
		key, address := cluster.Slot(m), m.Spec.ManagementAddress
		if i := slices.IndexFunc(slots, func(s provider.Slot) bool { return s.Key == key }); i >= 0 {
			slots[i].Address = address
		} else {
			slots = append(slots, provider.Slot{Key: key, Address: address})
		}
	}
	return slots
}

// endpointExpr returns the control-plane endpoint as an OpenTofu template, or "" if it is unknown.
func endpointExpr(s *cluster.Snapshot, provisioners map[string]provider.Provisioner) string {
	if known := cmp.Or(cloud.SpecifiedEndpoint(s.Tenant), s.Endpoint.URL); known != "" {
		return provider.Literal(known)
	}
	group := cluster.SlotGroup(s.Endpoint.Slot)
	if m := provisioners[group]; m != nil {
		return "https://${" + m.Address(group, s.Endpoint.Slot) + "}:6443"
	}
	return ""
}

// renderImports returns a configuration that only imports untracked instances, and their slots.
func (p *Provisioner) renderImports(s *cluster.Snapshot) (config []byte, imports []string, err error) {
	var slots []provider.Slot
	for _, group := range slices.Sorted(maps.Keys(s.Provisioners(p.Modules))) {
		for _, slot := range s.UntrackedSlots(group) {
			slots = append(slots, provider.Slot{Key: slot, Untracked: true, Surplus: true})
			imports = append(imports, slot)
		}
	}
	// Nothing is created, so no machine ever sees this endpoint.
	doc, err := p.buildDocument(s, slots, "https://endpoint.invalid:6443")
	if err != nil {
		return nil, nil, err
	}
	return doc.encode(), imports, nil
}
