package hosts

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
)

// rejoined reports whether the evidence has a registration that the database lacks.
func (d *dossier) rejoined() bool {
	entry := d.evidence.Entry
	if entry == nil || !entry.Registration.Address.IsValid() {
		return false
	}
	return d.host == nil || entry.Registration != d.host.Status.Registration || entry.Fingerprint != d.host.Status.Certificate.Fingerprint
}

// laterSpec returns the spec in the evidence, unless the operator has edited the host since it was found.
func (d *dossier) laterSpec() atlasv1.HostSpec {
	e := &d.evidence
	if d.host != nil && (e.Entry == nil || e.Generation != d.host.Generation) {
		return d.host.Spec
	}
	return e.Entry.Spec
}

// finding describes the open evidence, and reports whether it differs from the database at all.
// probeErr is why a detached host could not be examined.
func (d *dossier) finding(probeErr error) (f meta.Finding, differs bool) {
	e := &d.evidence
	f.Object = atlas.HostReference(d.name)
	entry := cmp.Or(e.Entry, e.Announced)
	switch {
	case removalIsLatest(e):
		f.Type = meta.DifferenceMissing
		f.Message = "the host was removed after the database was backed up; it stays out of the mesh"
		f.Accept = meta.Outcome{
			Description:  "The host is deleted. VMs that no other host has become Lost.",
			Consequences: []meta.Consequence{{Effect: meta.EffectDelete, Kind: hostInfo.Kind, Name: d.name, Message: hostInfo.Loss}},
		}
		f.Enforce.Description = "The host is trusted again, and returns to the mesh."
		return f, true
	case entry == nil:
		f.Type = meta.DifferenceUnknown
		f.Message = fmt.Sprintf("host %s has this host as a mesh peer, but it has not joined this server; "+
			"no addresses are handed out, because its VMs may have any", e.Foreign.Reporter)
		f.Accept.Refusal = `the host cannot prove its identity to this server; run "metald join --force" on it with a new token, and restart metald`
		f.Enforce = d.expulsion()
		return f, true
	case d.host == nil:
		f.Type = meta.DifferenceUnknown
		f.Message = fmt.Sprintf("the host joined at %s after the database was backed up", entry.API)
		f.Accept.Description = "The host is registered again. Its VMs keep running, and can then be adopted."
		f.Enforce = d.expulsion()
	default:
		f.Type = meta.DifferenceChanged
		f.Message = "the host was changed after the database was backed up; no VMs are moved to it or drained from it"
		f.Fields = d.changedFields(entry)
		f.Accept.Description = "The host keeps its later settings."
		f.Enforce.Description = "The stored settings apply."
		if d.host.Spec.Drain && !d.laterSpec().Drain {
			f.Enforce.Description += " The drain starts again, and moves the host's VMs."
		}
		if !d.host.Spec.Drain && d.laterSpec().Drain {
			f.Accept.Description += " Its drain continues, and moves its VMs."
		}
		if d.host.Spec.AllowReboot && !d.laterSpec().AllowReboot {
			f.Enforce.Description += " VMs that cannot move live are rebooted."
		}
		if e.Detached || d.rejoined() {
			const message = "its VMs keep running, but lose the mesh until it joins again"
			f.Enforce.Description += " The host and its VMs are cut off from the mesh until it joins again."
			f.Enforce.Consequences = []meta.Consequence{{Effect: meta.EffectAbandon, Kind: hostInfo.Kind, Name: d.name, Message: message}}
		}
	}
	if e.Detached {
		f.Message += d.describeDetached()
		f.Accept.Refusal = d.unproven(entry, probeErr)
	}
	// Only the host's own roster shows whether it has joined again with another mesh key or port.
	awaitsRoster := d.host != nil && !entry.Registration.Address.IsValid() && entry.RegisteredAt.After(d.host.Status.RegisteredAt)
	if len(f.Fields) == 0 && awaitsRoster {
		f.Type = meta.DifferenceUnverified
		f.Message = "the host may have joined again after the database was backed up; waiting for it to report"
		f.Accept.Refusal = "the host has not reported its registration"
	}
	return f, d.host == nil || len(f.Fields) > 0 || awaitsRoster
}

func (d *dossier) describeDetached() string {
	const renewal = "; its certificate is not renewed until this is resolved"
	if !d.evidence.Listed {
		return renewal + ", and no addresses are handed out until its VMs can be listed"
	}
	return fmt.Sprintf("; it has %d VM(s)%s", len(d.evidence.VMs), renewal)
}

// unproven returns why a detached host cannot be accepted, or "".
func (d *dossier) unproven(entry *atlas.HostEntry, probeErr error) string {
	const join = `run "metald join" on it with a new token`
	switch {
	case probeErr != nil && isUntrusted(probeErr):
		return fmt.Sprintf("the machine at %s has no valid certificate for this host; check its clock, or %s", entry.API, join)
	case probeErr != nil:
		return fmt.Sprintf("the host does not respond at %s, so it cannot prove its identity; start metald on it, or %s", entry.API, join)
	case !d.rejoined():
		return "the host was never configured after it joined, or only under an earlier root key; " + join
	}
	return ""
}

// expulsion is the outcome of removing a host that the database does not have.
func (d *dossier) expulsion() meta.Outcome {
	message := "its VMs keep running, but lose the mesh, and their addresses may be given to other VMs"
	return meta.Outcome{
		Description:  "The other hosts drop the host from the mesh. Power it off first.",
		Consequences: []meta.Consequence{{Effect: meta.EffectAbandon, Kind: hostInfo.Kind, Name: d.name, Message: message}},
	}
}

func (d *dossier) changedFields(entry *atlas.HostEntry) []meta.FieldDifference {
	stored, spec := entryOf(d.host), d.laterSpec()
	fields := []meta.FieldDifference{
		{Field: "spec.unschedulable", Stored: strconv.FormatBool(stored.Spec.Unschedulable), Observed: strconv.FormatBool(spec.Unschedulable)},
		{Field: "spec.drain", Stored: strconv.FormatBool(stored.Spec.Drain), Observed: strconv.FormatBool(spec.Drain)},
		{Field: "spec.allowReboot", Stored: strconv.FormatBool(stored.Spec.AllowReboot), Observed: strconv.FormatBool(spec.AllowReboot)},
		{Field: "address", Stored: stored.API.String(), Observed: entry.API.String()},
		{Field: "status.certificate.fingerprint", Stored: stored.Fingerprint, Observed: entry.Fingerprint},
	}
	if was, now := stored.Registration, entry.Registration; now.Address.IsValid() {
		const prefix = "status.registration."
		fields = append(fields,
			meta.FieldDifference{Field: prefix + "meshPublicKey", Stored: was.MeshPublicKey, Observed: now.MeshPublicKey},
			meta.FieldDifference{Field: prefix + "meshPort", Stored: strconv.Itoa(was.MeshPort), Observed: strconv.Itoa(now.MeshPort)},
			meta.FieldDifference{Field: prefix + "coordinationPort", Stored: strconv.Itoa(was.CoordinationPort), Observed: strconv.Itoa(now.CoordinationPort)},
			meta.FieldDifference{Field: prefix + "serverURL", Stored: was.ServerURL, Observed: now.ServerURL},
		)
	}
	return slices.DeleteFunc(fields, func(f meta.FieldDifference) bool { return f.Stored == f.Observed })
}
