package cloud

import (
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// OverrideHalt records in t that a user has overridden the halt with the given ID, and returns that
// halt. It returns [ErrRefused] if t has no such halt, or if it cannot be overridden.
func OverrideHalt(t *Tenant, id, by string) (cloudv1.Halt, error) {
	i := slices.IndexFunc(t.Status.Halts, func(h cloudv1.Halt) bool { return h.ID == id })
	if i < 0 {
		return cloudv1.Halt{}, Refusedf(`tenant %q has no halt %q; it may have ended; to list the current ones, run "freehold override %s"`, t.Name, id, t.Name)
	}
	halt := &t.Status.Halts[i]
	if halt.Reason == cloudv1.HaltUnsafeChange {
		return cloudv1.Halt{}, Refusedf("halt %s cannot be overridden: %s", id, halt.Message)
	}
	halt.Response = cloudv1.ResponseOverride
	halt.RespondedBy = by
	return *halt, nil
}

// RetryHalts records in t that a user has asked to repeat its failed updates, including those that
// were overridden. It reports whether there are any.
func RetryHalts(t *Tenant, by string) (retried bool) {
	for i := range t.Status.Halts {
		if halt := &t.Status.Halts[i]; halt.Reason == cloudv1.HaltUpdateFailed {
			halt.Response = cloudv1.ResponseRetry
			halt.RespondedBy = by
			retried = true
		}
	}
	return retried
}
