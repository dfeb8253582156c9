package vm

import (
	"cmp"
	"regexp"
	"uuid"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
)

// IdentityOf returns the identity of r. Until the first launch, it has a UUID only if the spec has one.
func IdentityOf(r *Record) metalv1.Identity {
	id := metalv1.Identity{MAC: r.Spec.MAC, UUID: r.Spec.Identity.UUID, InstanceID: cmp.Or(r.Spec.Identity.InstanceID, r.Name)}
	if hw := r.Status.Checkpoint.Hardware; hw != nil {
		id.UUID = hw.UUID
	}
	return id
}

// ResendKeys has the SSH keys installed again if the disk of d.Restore may have others. The caller must increment
// d.Generation in the same update.
func (d *Desired) ResendKeys() {
	rollback := d.Restore.RestorePoint != ""
	if rollback && d.SSHKeysGeneration == 0 {
		return
	}
	neverReplaced := d.SSHKeysGeneration == 0 || d.NoKeysToRevoke
	d.NoKeysToRevoke = neverReplaced && (rollback || d.Restore.NoStaleSSHKeys)
	// A guest that was never given a key may have no way to confirm one.
	if len(d.SSHKeys) > 0 || d.SSHKeysGeneration > 0 {
		d.SSHKeysGeneration++
	}
}

var unicastMACPattern = regexp.MustCompile(`^[0-9a-f][02468ace](:[0-9a-f]{2}){5}$`)

func validateMAC(at *field.Path, mac string) field.ErrorList {
	if unicastMACPattern.MatchString(mac) && mac != "00:00:00:00:00:00" {
		return nil
	}
	return field.ErrorList{field.Invalid(at, mac, "must be a unicast address in lowercase, such as 52:54:00:12:34:ab")}
}

func validateIdentity(id metalv1.Identity) (errs field.ErrorList) {
	at := field.NewPath("identity")
	if id.MAC != "" {
		errs = validateMAC(at.Child("mac"), id.MAC)
	}
	if parsed, err := uuid.Parse(id.UUID); id.UUID != "" && (err != nil || parsed.String() != id.UUID) {
		errs = append(errs, field.Invalid(at.Child("uuid"), id.UUID, "must be a UUID in lowercase, with hyphens"))
	}
	if id.InstanceID != "" {
		errs = append(errs, ValidateID(id.InstanceID, at.Child("instance_id"))...)
	}
	return errs
}
