package controller

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// rolling is how the change of running machines stands. Its zero value is that there is none.
type rolling struct {
	// behind are the slots whose machines are not as declared yet. An apply leaves them as they are: it would change all of
	// them at once.
	behind map[string]bool
	// busy: a machine of the control plane is at work, which is no time to add or remove another.
	busy            bool
	reason, message string
	after           time.Duration
}

// roll changes the machines that run and are not as declared, one after the other, over their own API. It does one step
// and answers how far that is; an apply then finds them as declared, and records it.
func (c *Tenant) roll(ctx context.Context, w *world) (*rolling, error) {
	running := w.running()
	if len(running) == 0 {
		return &rolling{}, nil
	}
	wants, err := c.wantsOf(ctx, w)
	if errors.Is(err, errAsking) {
		all := map[string]bool{}
		for _, m := range running {
			all[slotOf(m)] = true
		}
		return &rolling{behind: all, reason: "Asking", message: err.Error(), after: missingRetry / 4}, nil
	}
	if err != nil {
		return nil, err
	}
	r := c.rollOf(w, running, wants)
	if !r.pending() {
		return &rolling{}, c.reportRoll(ctx, w.tenant, &rolling{})
	}
	c.inspect(ctx, w, r, wants)
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	d := r.decide()
	if err := c.record(ctx, w, r, &d); err != nil {
		return nil, err
	}
	if len(d.begin) > 0 {
		if err := c.change(ctx, w, wants, d.begin); err != nil {
			return nil, err
		}
	}
	out := r.standing(&d)
	if len(d.done) > 0 {
		out.after = time.Millisecond
	}
	return out, c.reportRoll(ctx, w.tenant, out)
}

// running returns the machines that rolling changes apply to.
func (w *world) running() []*cloud.Machine {
	return slices.DeleteFunc(slices.Clone(w.machines), func(m *cloud.Machine) bool { return !w.inRoll(m) })
}

// inRoll reports whether rolling changes apply to m. A machine that lost its configuration gets it
// from an apply, like a new one. A deleted machine that is queued behind another removal finishes
// its current step, because that removal waits for the step.
func (w *world) inRoll(m *cloud.Machine) bool {
	if !w.configured(m) || m.Status.Maintenance || w.record.IsRemoving(slotOf(m)) || w.group(m.Labels[cloud.LabelNodeGroup]) == nil {
		return false
	}
	step := w.record.StepOf(m.Name)
	return !m.Deleting() || step != nil && step.Error == ""
}

// wantsOf answers what the machines of each group should have.
func (c *Tenant) wantsOf(ctx context.Context, w *world) (map[string]wantedConfig, error) {
	out := map[string]wantedConfig{}
	for _, g := range w.groups {
		_, name := cloud.SplitName(g.Name)
		want, err := c.cfg.Credentials.wants(ctx, w.tenant, w.patches, g)
		if err != nil {
			return nil, err
		}
		out[name] = want
	}
	return out, nil
}

// rollOf is the roll as far as the machines' statuses tell.
func (c *Tenant) rollOf(w *world, running []*cloud.Machine, wants map[string]wantedConfig) *roll {
	r := &roll{now: time.Now(), maxUnavailable: map[string]int{}, settle: c.cfg.Settle, patience: c.cfg.MachineTimeout}
	for _, g := range w.groups {
		_, name := cloud.SplitName(g.Name)
		r.maxUnavailable[name] = g.Spec.MaxUnavailable
	}
	for _, m := range running {
		s := &subject{
			slot: slotOf(m), group: m.Labels[cloud.LabelNodeGroup], controlPlane: isControlPlane(m), answers: m.Status.Connected,
			healthy: m.Status.Connected && m.Status.Ready && m.Status.Stage == cloud.StageReady, bootID: m.Status.BootID,
			machine: m, step: w.record.StepOf(m.Name), unmet: m.Status.LastError,
			turn: w.turn(m, changing),
		}
		s.lacks = lacks(wants[s.group], s.controlPlane, versionsOf{
			talos: m.Status.TalosVersion, kubelet: m.Status.KubernetesVersion, digest: m.Status.ConfigDigest,
		})
		r.subjects = append(r.subjects, s)
	}
	return r
}

// pending: there is something to do, or something was begun.
func (r *roll) pending() bool {
	return slices.ContainsFunc(r.subjects, func(s *subject) bool {
		return s.step != nil || s.machine.Status.Stage == cloud.StageUpdating ||
			s.answers && (s.lacks.kind != "" || s.machine.Status.ConfigDigest == "")
	})
}

// inspect asks the machines that matter for the next step: those at work, and, while something is to be done there, all of
// the control plane.
func (c *Tenant) inspect(ctx context.Context, w *world, r *roll, wants map[string]wantedConfig) {
	controlPlane := slices.ContainsFunc(r.subjects, func(s *subject) bool {
		return s.controlPlane && (s.step != nil || s.lacks.kind != "")
	})
	var g errgroup.Group
	g.SetLimit(16)
	var members []*cloud.Machine
	for _, s := range r.subjects {
		if s.controlPlane {
			members = append(members, s.machine)
		}
		if !s.answers || s.step == nil && !(s.controlPlane && controlPlane) {
			continue
		}
		g.Go(func() error {
			o, err := c.observe(ctx, w.tenant.Name, s.machine)
			if err != nil {
				s.answers, s.healthy, s.unmet = false, false, plain(err)
				return nil
			}
			s.healthy, s.bootID = o.Ready && o.Stage == cloud.StageReady, o.BootID
			s.unmet = joined(o.Unmet)
			s.lacks = lacks(wants[s.group], s.controlPlane, versionsOf{
				talos: o.TalosVersion, kubelet: o.KubernetesVersion, apiServer: o.APIServerVersion, digest: o.ConfigDigest,
			})
			return nil
		})
	}
	_ = g.Wait()
	if !controlPlane || !w.record.Bootstrapped {
		return
	}
	seen := c.survey(ctx, w.tenant.Name, members)
	r.voters, _ = seen.quorum(seen.members)
	for _, s := range r.subjects {
		s.serves = slices.Contains(seen.answer, s.machine) && slices.ContainsFunc(seen.members, func(e member) bool {
			return !e.Learner && isMember(e, s.machine)
		})
	}
}

// inspectTimeout bounds one look at a machine; rollPoll is how often those at work are looked at.
const (
	inspectTimeout = 5 * time.Second
	rollPoll       = time.Second
)

func (c *Tenant) observe(ctx context.Context, tenant string, m *cloud.Machine) (o machineapi.Observation, err error) {
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	err = c.talk(ctx, tenant, m, func(api *machineapi.Client) (err error) {
		o, err = api.Observe(ctx)
		return err
	})
	return o, err
}

func (c *Tenant) talk(ctx context.Context, tenant string, m *cloud.Machine, f func(*machineapi.Client) error) error {
	creds, err := c.cfg.Credentials.talos(ctx, tenant)
	if err != nil {
		return err
	}
	api, err := c.cfg.Credentials.dialer.DialSecured(m.Spec.ManagementAddress, creds)
	if err != nil {
		return err
	}
	defer api.Close()
	return f(api)
}

// record takes note of the steps that are over or have failed, and of those that begin: before the machines are told, so
// that a plane that is killed in between knows of them. A step that has lost its turn meanwhile does not begin.
func (c *Tenant) record(ctx context.Context, w *world, r *roll, d *decision) error {
	idle := slices.DeleteFunc(slices.Clone(r.subjects), func(s *subject) bool {
		return s.step != nil || s.machine.Status.Stage != cloud.StageUpdating || slices.Contains(d.done, s) || slices.Contains(d.begin, s)
	})
	if len(d.done)+len(d.failed)+len(d.begin)+len(idle) == 0 {
		return nil
	}
	var begun []*subject
	err := c.updateSteps(ctx, w.tenant, func(now *world, status func(*subject, func(*cloud.MachineStatus))) {
		rec := now.record
		for _, s := range slices.Concat(d.done, idle) {
			rec.Steps = slices.DeleteFunc(rec.Steps, func(o apply.Step) bool { return o.Machine == s.machine.Name })
			status(s, func(m *cloud.MachineStatus) {
				if m.Stage == cloud.StageUpdating {
					m.Stage, m.Ready, m.LastError = cloud.StageConfiguring, s.healthy, ""
				}
				if s.healthy && m.Stage == cloud.StageConfiguring {
					m.Stage = cloud.StageReady
				}
			})
		}
		for _, f := range d.failed {
			c.fail(rec, f, status)
		}
		begun = nil
		for _, s := range d.begin {
			if m := now.machine(s.machine.Name); m == nil || !now.inRoll(m) || now.turn(m, changing) != "" {
				continue
			}
			begun = append(begun, s)
			step := apply.Step{
				Slot: s.slot, Machine: s.machine.Name, Kind: s.lacks.kind, Target: s.lacks.target, Since: r.now.UTC(), BootID: s.bootID,
			}
			if old := rec.StepOf(s.machine.Name); old == nil {
				rec.Steps = append(rec.Steps, step)
			} else {
				if old.Kind == step.Kind && old.Target == step.Target {
					step.Failures = old.Failures
				}
				*old = step
			}
			if s.lacks.kind == workUpgrade || s.lacks.kubernetes {
				status(s, func(m *cloud.MachineStatus) { m.Stage, m.Ready, m.LastError = cloud.StageUpdating, false, "" })
			}
		}
	})
	d.begin = begun
	return err
}

// updateSteps changes the tenant's record and the statuses of its machines together. status changes one machine that is
// still there.
func (c *Tenant) updateSteps(ctx context.Context, t *cloud.Tenant, f func(*world, func(*subject, func(*cloud.MachineStatus)))) error {
	return c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		w, err := readWorld(tx, t.Name)
		if errors.Is(err, store.ErrNotFound) || err == nil && w.tenant.UID != t.UID {
			return nil
		}
		if err != nil {
			return err
		}
		changed := map[string]*cloud.Machine{}
		f(w, func(s *subject, change func(*cloud.MachineStatus)) {
			m := w.machine(s.machine.Name)
			if m == nil || !w.stays(m) {
				return
			}
			before := m.Status
			if change(&m.Status); !same(before, m.Status) {
				changed[m.Name] = m
			}
		})
		for _, name := range slices.Sorted(maps.Keys(changed)) {
			if err := cloud.Machines.Update(tx, changed[name]); err != nil {
				return err
			}
		}
		return w.record.Write(tx)
	})
}

// fail records why a step has failed, and when it is tried again.
func (c *Tenant) fail(rec *apply.Record, f failure, status func(*subject, func(*cloud.MachineStatus))) {
	step := rec.StepOf(f.machine.Name)
	if step == nil {
		return
	}
	step.Error, step.Failures = f.why, step.Failures+1
	step.RetryAt = time.Now().UTC().Add(min(c.cfg.ChangeRetry<<min(step.Failures-1, 6), maxChangeRetry))
	status(f.subject, func(m *cloud.MachineStatus) {
		if m.Stage == cloud.StageUpdating {
			m.LastError = f.why
		}
	})
}

// maxChangeRetry bounds how long a machine that failed is left alone before it is tried again.
const maxChangeRetry = 30 * time.Minute

// change tells machines what they lack, and records what they answered.
func (c *Tenant) change(ctx context.Context, w *world, wants map[string]wantedConfig, begin []*subject) error {
	answers := make([]answer, len(begin))
	var g errgroup.Group
	g.SetLimit(16)
	for i, s := range begin {
		g.Go(func() error {
			answers[i] = c.tell(ctx, w, wants[s.group], s)
			return nil
		})
	}
	_ = g.Wait()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return c.updateSteps(ctx, w.tenant, func(now *world, status func(*subject, func(*cloud.MachineStatus))) {
		rec := now.record
		for i, s := range begin {
			step, a := rec.StepOf(s.machine.Name), answers[i]
			switch {
			case step == nil:
			case a.err == nil:
				step.Sent, step.Reboots, step.Settle = time.Now().UTC(), a.reboots, a.settle
			case errors.Is(a.err, machineapi.ErrUnreachable):
				// It may have heard it or not: whoever looks next finds out.
			default:
				c.fail(rec, failure{s, plain(a.err)}, status)
			}
		}
	})
}

// answer of a machine that was told to change.
type answer struct {
	reboots bool
	settle  time.Duration
	err     error
}

// tell tells one machine what it lacks.
func (c *Tenant) tell(ctx context.Context, w *world, want wantedConfig, s *subject) (a answer) {
	c.cfg.Logger.InfoContext(ctx, "a machine is changed", "tenant", w.tenant.Name, "machine", s.machine.Name, "slot", s.slot, "work", s.lacks.kind)
	if s.lacks.kind == workUpgrade {
		image, _ := talos.AtVersion(want.images.Installer, s.lacks.target)
		a.err = c.talk(ctx, w.tenant.Name, s.machine, func(api *machineapi.Client) error { return api.Upgrade(ctx, image) })
		a.reboots = true
		return a
	}
	text, err := c.configFor(ctx, w, want, s)
	if err != nil {
		return answer{err: err}
	}
	a.err = c.talk(ctx, w.tenant.Name, s.machine, func(api *machineapi.Client) error {
		out, err := api.Configure(ctx, text)
		a.reboots = out.Reboots
		if out.Cluster && s.controlPlane {
			a.settle = c.cfg.SettleControlPlane
		}
		return err
	})
	if e, ok := errors.AsType[*machineapi.Error](a.err); ok {
		e.Message = talos.NewRedactor(text).Redact(e.Message)
	}
	return a
}

// configFor is the text that a machine lacks.
func (c *Tenant) configFor(ctx context.Context, w *world, wants wantedConfig, s *subject) ([]byte, error) {
	creds, err := c.cfg.Credentials.get(ctx, w.tenant.Name)
	if err != nil {
		return nil, err
	}
	text, err := talos.Generate(talos.InputOf(w.tenant, w.patches, w.group(s.group)), creds.secrets)
	if err != nil || s.lacks.kind != workComponents {
		return text, err
	}
	image, _ := talos.AtVersion(wants.images.Kubelet, s.lacks.kubelet)
	return talos.WithKubelet(text, image)
}
