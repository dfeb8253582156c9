package vms

import (
	"testing"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

func TestJudge(t *testing.T) {
	type observed = metalv1.Observed
	fault := func(code string) *metalv1.Fault { return &metalv1.Fault{Code: code} }
	for name, c := range map[string]struct {
		edit func(*observed)
		want verdict
	}{
		"applied":          {func(*observed) {}, verdict{ready: true}},
		"not yet applied":  {func(o *observed) { o.Generation-- }, verdict{reason: meta.ReasonReconciling, pace: paceFast}},
		"restarting":       {func(o *observed) { o.RestartGeneration-- }, verdict{reason: meta.ReasonReconciling, pace: paceFast}},
		"restart required": {func(o *observed) { o.Generation, o.RestartRequired = 1, true }, verdict{ready: true, reason: reasonRestartRequired}},
		"keys pending":     {func(o *observed) { o.Generation, o.SSHKeysPending = 1, true }, verdict{ready: true, reason: reasonSSHKeysPending}},
		"starting":         {func(o *observed) { o.Generation, o.State = 1, metalv1.StateStopped }, verdict{reason: meta.ReasonReconciling, pace: paceFast}},
		"restart required, and the network is not applied yet": {
			func(o *observed) { o.Generation, o.NetworkGeneration, o.RestartRequired = 1, 1, true }, verdict{reason: meta.ReasonReconciling, pace: paceFast},
		},
		"after a reboot of the host": {
			func(o *observed) { o.Phase, o.State = metalv1.PhaseLaunch, metalv1.StateStopped }, verdict{reason: meta.ReasonReconciling, pace: paceFast},
		},
		"powered off": {func(o *observed) { o.State = metalv1.StateStopped }, verdict{stalled: true, reason: reasonPoweredOff}},
		"powered off, or about to start with new keys": {
			func(o *observed) { o.Generation, o.State, o.SSHKeysPending = 1, metalv1.StateStopped, true }, verdict{reason: reasonPoweredOff, pace: paceFast},
		},
		"crashed":   {func(o *observed) { o.Error = fault(metalv1.CodeInternal) }, verdict{reason: reasonHostError, pace: paceFast}},
		"bad image": {func(o *observed) { o.Error = fault(metalv1.CodeImageIntegrityFailed) }, verdict{stalled: true, reason: reasonHostError, pace: paceSlow}},
		"cannot be launched": {
			func(o *observed) { *o = observed{State: metalv1.StateFailed, Error: fault(metalv1.CodeInternal)} },
			verdict{reason: reasonHostError, pace: paceFast, createFailed: true},
		},
		"crashed before it was ever ready": {
			func(o *observed) {
				*o = observed{State: metalv1.StateFailed, Error: fault(metalv1.CodeInternal), HasRun: true}
			},
			verdict{reason: reasonHostError, pace: paceFast},
		},
		"refused": {
			func(o *observed) { *o = observed{Error: fault(metalv1.CodeInsufficientCapacity)} }, verdict{reason: reasonRefused, pace: paceFast},
		},
		"no room to grow a disk that has data": {
			func(o *observed) {
				o.Generation, o.Phase, o.Error = 0, metalv1.PhaseDisk, fault(metalv1.CodeInsufficientCapacity)
			},
			verdict{reason: reasonHostError, pace: paceFast},
		},
	} {
		seen := &metalv1.VM{
			Desired:  metalv1.Desired{Power: metalv1.PowerRunning, Generation: 2, RestartGeneration: 1},
			Observed: observed{State: metalv1.StateRunning, Phase: metalv1.PhaseReady, Generation: 2, NetworkGeneration: 2, RestartGeneration: 1},
		}
		c.edit(&seen.Observed)
		got := readinessOf(&atlas.VM{}, seen)
		got.message = ""
		equal(t, name, got, c.want)
	}
}
