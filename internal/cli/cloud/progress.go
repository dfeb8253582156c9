package cloud

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// progress is the [ui.Model] of a tenant, its machines and its latest apply.
type progress struct {
	name     string
	goal     resource.Goal
	started  time.Time
	tenant   *cloudv1.Tenant
	gone     bool
	machines map[string]*machineProgress // includes machines released during the wait
	apply    *cloudv1.Apply
	reported map[string]bool   // problems already printed
	met      bool              // the tenant has reached the goal
	creating bool              // this command has created the tenant
	images   map[string]string // the progress of the images that VMs wait for, by name
}

type machineProgress struct {
	name, label, address string
	stage                string
	ready, released      bool
	since                time.Time
	// readyAfter and releasedAfter are relative to the start of the wait.
	readyAfter, releasedAfter time.Duration
}

func newProgress(name string, goal resource.Goal, started time.Time) *progress {
	return &progress{
		name: name, goal: goal, started: started,
		machines: map[string]*machineProgress{}, reported: map[string]bool{}, images: map[string]string{},
	}
}

// observeTenant records the tenant, or its deletion if t is nil.
func (p *progress) observeTenant(t *cloudv1.Tenant, now time.Time) []ui.Note {
	old := cmp.Or(p.tenant, &cloudv1.Tenant{})
	if t == nil {
		p.gone = true
		for name := range p.machines {
			p.releaseMachine(name, now) // the machine's own event may not have arrived yet
		}
		return []ui.Note{ui.Notef("tenant %s: deleted", p.name)}
	}
	p.tenant = t
	var notes []ui.Note
	if old.Status.Phase != t.Status.Phase {
		notes = append(notes, ui.Notef("tenant %s: %s", p.name, t.Status.Phase))
	}
	if p.deleting() {
		return append(notes, p.newProblems(t)...)
	}
	if text := rotationText(t); text != "" && text != rotationText(old) {
		notes = append(notes, ui.Note{Text: text})
	}
	if text := rolloutText(t); text != "" && text != rolloutText(old) {
		notes = append(notes, ui.Note{Text: text})
	}
	for _, b := range []struct {
		name              string
		previous, current bool
	}{
		{"available", old.Status.Available, t.Status.Available},
		{"api ready", old.Status.APIReady, t.Status.APIReady},
		{"control plane ready", old.Status.ControlPlaneReady, t.Status.ControlPlaneReady},
		{"ready", isReady(old), isReady(t)},
	} {
		if b.current && !b.previous {
			notes = append(notes, ui.Notef("tenant %s: %s", p.name, b.name))
		}
	}
	return append(notes, p.newProblems(t)...)
}

// isReady reports whether t is healthy and has no change pending. status.ready shows only its health.
func isReady(t *cloudv1.Tenant) bool {
	c := meta.FindCondition(t.Status.Conditions, meta.ConditionReady)
	return c != nil && c.Status == meta.ConditionTrue
}

// rotationText describes a rotation that needs no help, or returns "".
func rotationText(t *cloudv1.Tenant) string {
	if c := meta.FindCondition(t.Status.Conditions, cloudv1.ConditionRotating); c != nil && c.Reason == cloudv1.ReasonRotating {
		return "rotation: " + c.Message
	}
	return ""
}

// rolloutText describes a healthy rollout, or returns "".
func rolloutText(t *cloudv1.Tenant) string {
	for _, c := range t.Status.Conditions {
		if c.Type == cloudv1.ConditionUpdating && c.Status == meta.ConditionTrue && c.Reason != cloudv1.ReasonStopped {
			return "rollout: " + c.Message
		}
	}
	// After the last machine, a rollout waits for the pods of add-ons such as kube-proxy.
	applied := meta.FindCondition(t.Status.Conditions, cloudv1.ConditionApplied)
	updating := meta.FindCondition(t.Status.Conditions, cloudv1.ConditionUpdating)
	stopped := updating != nil && updating.Reason == cloudv1.ReasonStopped
	if applied != nil && applied.Reason == cloudv1.ReasonUpdating && applied.Message != "" && !stopped {
		return "rollout: " + applied.Message
	}
	return ""
}

// newProblems returns a warning for each problem that has not been reported yet.
func (p *progress) newProblems(t *cloudv1.Tenant) []ui.Note {
	var notes []ui.Note
	for _, problem := range problems(t.Status.Conditions, false) {
		if !p.reported[problem] {
			p.reported[problem] = true
			notes = append(notes, ui.Warning(problem))
		}
	}
	return notes
}

// problems describes the conditions that need attention. If all is set, it includes those that
// usually resolve on their own.
func problems(conditions []meta.Condition, all bool) []string {
	var out []string
	for _, c := range conditions {
		bad := false
		switch c.Type {
		case cloudv1.ConditionApplied:
			inProgress := c.Reason == cloudv1.ReasonApplying || c.Reason == cloudv1.ReasonUpdating || c.Reason == cloudv1.ReasonResetting
			pending := c.Reason == cloudv1.ReasonWaiting || c.Reason == cloudv1.ReasonQueued
			routine := inProgress || c.Reason == cloudv1.ReasonRotating || (pending && !all)
			bad = c.Status == meta.ConditionFalse && c.Message != "" && !routine
		case cloudv1.ConditionAddonsNotReady:
			bad = c.Status == meta.ConditionTrue && (all || c.Reason != cloudv1.ReasonAddonProgressing)
		case cloudv1.ConditionRotating:
			bad = c.Status == meta.ConditionTrue && (all || c.Reason == cloudv1.ReasonWaiting)
		case cloudv1.ConditionUpdating:
			bad = c.Reason == cloudv1.ReasonStopped
		case cloudv1.ConditionSnapshotsFailing, cloudv1.ConditionMachinesMissing, cloudv1.ConditionMachinesUnreachable,
			cloudv1.ConditionBlocked, cloudv1.ConditionHalted, cloudv1.ConditionDrifted:
			bad = c.Status == meta.ConditionTrue
		}
		if bad {
			out = append(out, c.Type+": "+cmp.Or(c.Message, c.Reason))
		}
	}
	return out
}

func (p *progress) observeMachine(m *cloudv1.Machine, now time.Time) []ui.Note {
	v, seenBefore := p.machines[m.Metadata.Name]
	if !seenBefore {
		v = &machineProgress{name: m.Metadata.Name, since: now}
		p.machines[m.Metadata.Name] = v
	}
	v.label = m.Status.DisplayName
	v.address = m.Spec.ManagementAddress
	v.released = false
	current := string(m.Status.DisplayStage)
	var notes []ui.Note
	if current != v.stage || m.Status.Ready != v.ready {
		v.stage = current
		v.since = now
		v.ready = m.Status.Ready
		if v.ready && seenBefore && v.readyAfter == 0 {
			v.readyAfter = now.Sub(p.started)
		}
		notes = append(notes, ui.Notef("machine %s (%s): %s", v.label, v.address, v.state()))
	}
	if install := m.Status.Install; install != nil && install.Error != "" && m.Status.Maintenance {
		problem := "machine " + v.label + ": " + install.Error
		if !p.reported[problem] {
			p.reported[problem] = true
			notes = append(notes, ui.Warning(problem))
		}
	}
	return notes
}

func (m *machineProgress) state() string {
	if m.released {
		return "released"
	}
	return m.stage
}

// releaseMachine records that a machine has left the tenant.
func (p *progress) releaseMachine(name string, now time.Time) []ui.Note {
	m, ok := p.machines[name]
	if !ok || m.released {
		return nil
	}
	m.released = true
	m.ready = false
	m.since = now
	m.releasedAfter = now.Sub(p.started)
	return []ui.Note{ui.Notef("machine %s (%s): released", m.label, m.address)}
}

func (p *progress) observeApply(a *cloudv1.Apply) []ui.Note {
	var notes []ui.Note
	old := p.apply
	if old == nil || old.ID != a.ID {
		old = &cloudv1.Apply{}
	}
	isNew := old.Result == ""
	startedRunning := a.Result == cloudv1.ApplyRunning && old.Result != a.Result
	followsAnother := isNew && p.apply != nil
	switch {
	case isNew && a.Result == cloudv1.ApplyQueued:
		notes = append(notes, ui.Note{Text: "apply queued"})
	case startedRunning, followsAnother:
		notes = append(notes, ui.Note{Text: "apply started"})
	}
	// Reading a data source changes nothing, so hide it.
	a.Resources = slices.DeleteFunc(slices.Clone(a.Resources), func(r cloudv1.ApplyResource) bool {
		return r.Action == "read" || strings.HasPrefix(r.Address, "data.")
	})
	p.apply = a
	if a.Phase == "applying" && old.Phase != a.Phase {
		notes = append(notes, ui.Note{Text: "apply: " + planText(a.Plan)})
	}
	for _, r := range a.Resources {
		previous := slices.IndexFunc(old.Resources, func(o cloudv1.ApplyResource) bool { return o.Address == r.Address })
		finished := r.State == "done" || r.State == "failed"
		changed := previous < 0 || old.Resources[previous].State != r.State
		if finished && changed && a.Result == cloudv1.ApplyRunning {
			notes = append(notes, ui.Notef("apply: %s %s (%s)", resourceName(r.Address), pastTense(r), ui.Elapsed(ui.Seconds(r.Seconds))))
		}
	}
	alreadySucceeded := isNew && a.Result == "succeeded"
	if a.Ended() && old.Result != a.Result && !alreadySucceeded {
		text := fmt.Sprintf("apply %s after %s", a.Result, ui.Elapsed(ui.Seconds(a.Seconds)))
		if a.Error != "" {
			return append(notes, ui.Warning(text+": "+a.Error))
		}
		notes = append(notes, ui.Note{Text: text})
	}
	return notes
}

func planText(s cloudv1.PlanSummary) string {
	if s == (cloudv1.PlanSummary{}) {
		return "no changes"
	}
	return fmt.Sprintf("%d to add, %d to change, %d to destroy", s.Add, s.Change, s.Destroy)
}

func pastTense(r cloudv1.ApplyResource) string {
	if r.State == "failed" {
		return "failed"
	}
	return cmp.Or(map[string]string{"create": "created", "update": "updated", "delete": "destroyed"}[r.Action], "done")
}

// resourceName removes the quotes from an OpenTofu resource address.
func resourceName(address string) string { return strings.ReplaceAll(address, `"`, "") }

func (p *progress) Lines(screen *ui.Screen, now time.Time) []string {
	frame := screen.Spinner(now.Sub(p.started))
	return slices.Concat(p.tenantLines(screen, frame, now), p.applyLines(screen, frame, now), p.imageLines(frame), p.machineLines(screen, frame, now))
}

func (p *progress) tenantLines(screen *ui.Screen, frame string, now time.Time) []string {
	if p.tenant == nil {
		return []string{frame + " tenant " + p.name}
	}
	s := p.tenant.Status
	mark, phase := frame, string(s.Phase)
	switch {
	case p.gone:
		mark, phase = screen.Paint(ui.Green, "✓"), "deleted"
	case s.Phase == cloudv1.PhaseActive && isReady(p.tenant):
		mark = screen.Paint(ui.Green, "✓")
	}
	line := fmt.Sprintf("%s tenant %s  %s  %s", mark, screen.Paint(ui.Bold, p.name), phase, screen.Paint(ui.Dim, ui.Elapsed(now.Sub(p.started))))
	if !p.gone && s.Phase != cloudv1.PhaseRemoving {
		line += fmt.Sprintf("   machines %d/%d   %s api   %s control plane   %s ready",
			s.Machines.Healthy, s.Machines.Total, checkMark(screen, s.APIReady), checkMark(screen, s.ControlPlaneReady), checkMark(screen, isReady(p.tenant)))
	}
	if text := rolloutText(p.tenant); text != "" && !p.deleting() {
		return []string{line, "  " + frame + " " + text}
	}
	return []string{line}
}

func checkMark(screen *ui.Screen, ok bool) string {
	if ok {
		return screen.Paint(ui.Green, "✓")
	}
	return screen.Paint(ui.Dim, "·")
}

func (p *progress) applyLines(screen *ui.Screen, frame string, now time.Time) []string {
	a := p.apply
	if a == nil || p.gone {
		return nil
	}
	if p.deleting() && !a.Destroy {
		return nil // the last known apply predates the deletion
	}
	if a.Ended() {
		mark := screen.Paint(ui.Green, "✓")
		if a.Result != "succeeded" {
			mark = screen.Paint(ui.Red, "✗")
		}
		return []string{fmt.Sprintf("  %s apply %s  %s", mark, a.Result, screen.Paint(ui.Dim, ui.Elapsed(ui.Seconds(a.Seconds))))}
	}
	done := 0
	var running []string
	for _, r := range a.Resources {
		switch r.State {
		case "done", "failed":
			done++
		case "running":
			running = append(running, resourceName(r.Address)+" "+screen.Paint(ui.Dim, ui.Elapsed(now.Sub(r.StartedAt))))
		}
	}
	line := fmt.Sprintf("  %s apply %s  %s", frame, phaseOf(a), screen.Paint(ui.Dim, ui.Elapsed(now.Sub(a.StartedAt))))
	if len(a.Resources) > 0 {
		line += fmt.Sprintf("   %s %d/%d", bar(done, len(a.Resources), 16), done, len(a.Resources))
	}
	out := []string{line}
	const maxShown = 3
	for _, r := range running[:min(len(running), maxShown)] {
		out = append(out, "      "+r)
	}
	return out
}

func phaseOf(a *cloudv1.Apply) string {
	if a.Result == cloudv1.ApplyQueued {
		return "queued"
	}
	return cmp.Or(a.Phase, "starting")
}

func (p *progress) deleting() bool {
	return p.tenant != nil && p.tenant.Metadata.DeletionTimestamp != nil
}

// bar renders a progress bar.
func bar(n, total, columns int) string {
	full := n * columns / max(total, 1)
	return strings.Repeat("━", full) + strings.Repeat("┄", columns-full)
}

func (p *progress) machineLines(screen *ui.Screen, frame string, now time.Time) []string {
	machines := slices.SortedFunc(maps.Values(p.machines), func(a, b *machineProgress) int {
		return cmp.Or(strings.Compare(a.label, b.label), strings.Compare(a.name, b.name))
	})
	var labelWidth, addressWidth int
	for _, m := range machines {
		labelWidth = max(labelWidth, len(m.label))
		addressWidth = max(addressWidth, len(m.address))
	}
	var out []string
	const maxShown = 24
	for _, m := range machines[:min(len(machines), maxShown)] {
		mark, took := frame, "for "+ui.Elapsed(now.Sub(m.since))
		switch {
		case m.released:
			mark = screen.Paint(ui.Green, "✓")
			took = "after " + ui.Elapsed(m.releasedAfter)
		case m.ready && m.readyAfter > 0:
			mark = screen.Paint(ui.Green, "✓")
			took = "after " + ui.Elapsed(m.readyAfter)
		case m.ready:
			mark, took = screen.Paint(ui.Green, "✓"), ""
		}
		out = append(out, fmt.Sprintf("  %s %-*s  %-*s  %-14s  %s",
			mark, labelWidth, m.label, addressWidth, m.address, m.state(), screen.Paint(ui.Dim, took)))
	}
	if more := len(machines) - len(out); more > 0 {
		out = append(out, fmt.Sprintf("    … and %d more", more))
	}
	return out
}
