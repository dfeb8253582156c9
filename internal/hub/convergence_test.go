package hub

import (
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

var noon = time.Date(2026, 5, 28, 12, 0, 0, 0, time.UTC)

// want is a target of generation 4.
var want = hubv1.Desired{State: hubv1.StateRunning, Generation: 4, ConfigVersion: "cfg-2"}

func observed(s hubv1.State, generation int64, config string) *hubv1.Observed {
	return &hubv1.Observed{State: s, Generation: generation, ConfigVersion: config}
}

func TestConverge(t *testing.T) {
	reached, older := observed(hubv1.StateRunning, 4, "cfg-2"), observed(hubv1.StateRunning, 3, "cfg-1")
	broken := observed(hubv1.StateFailed, 4, "cfg-2")
	broken.Failure = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status", Message: "exit status 1"}
	rejected := observed(hubv1.StateRunning, 4, "cfg-1")
	rejected.Failure = &hubv1.Failure{Class: hubv1.ClassConfigRejected, Code: "invalid_config", Message: "no such input"}
	finished := observed(hubv1.StateStopped, 4, "cfg-2")
	finished.Failure = &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "finished", Message: "its input ended"}
	active := &Attempt{State: hubv1.AttemptDispatched}
	for _, c := range []struct {
		name     string
		observed *hubv1.Observed
		intent   *Intent
		presence hubv1.Presence
		state    hubv1.ConvergenceState
		reason   string
	}{
		{"nothing is desired", older, nil, hubv1.PresenceOnline, hubv1.ConvergenceUnknown, hubv1.ReasonNoDesired},
		{"never observed, never enrolled", nil, &Intent{State: hubv1.IntentAccepted}, hubv1.PresencePending, hubv1.ConvergencePending, hubv1.ReasonNeverObserved},
		{"never observed, offline", nil, &Intent{State: hubv1.IntentAccepted}, hubv1.PresenceOffline, hubv1.ConvergencePending, hubv1.ReasonNeverObserved},
		{"never observed, online", nil, &Intent{State: hubv1.IntentAccepted}, hubv1.PresenceOnline, hubv1.ConvergencePending, ""},
		{"accepted, offline", older, &Intent{State: hubv1.IntentAccepted}, hubv1.PresenceOffline, hubv1.ConvergencePending, hubv1.ReasonNodeOffline},
		{"accepted, online", older, &Intent{State: hubv1.IntentAccepted}, hubv1.PresenceOnline, hubv1.ConvergencePending, ""},
		{"sent", older, &Intent{State: hubv1.IntentConverging, Attempt: active}, hubv1.PresenceOnline, hubv1.ConvergenceApplying, ""},
		{"sent for the first time", nil, &Intent{State: hubv1.IntentConverging, Attempt: active}, hubv1.PresenceOnline, hubv1.ConvergenceApplying, ""},
		{"sent, then offline", older, &Intent{State: hubv1.IntentConverging, Attempt: active}, hubv1.PresenceOffline, hubv1.ConvergenceApplying, hubv1.ReasonNodeOffline},
		{"acknowledged", older, &Intent{State: hubv1.IntentConverging, Attempt: &Attempt{State: hubv1.AttemptAcknowledged}}, hubv1.PresenceOnline, hubv1.ConvergenceApplying, ""},
		{"succeeded, not yet observed", older, &Intent{State: hubv1.IntentConverging, Attempt: &Attempt{State: hubv1.AttemptSucceeded}}, hubv1.PresenceOnline, hubv1.ConvergenceApplying, ""},
		{"succeeded, awaiting a report", older, &Intent{State: hubv1.IntentConverging, Attempt: &Attempt{State: hubv1.AttemptSucceeded}, AwaitingReportSince: &noon}, hubv1.PresenceOnline, hubv1.ConvergenceApplying, ""},
		{"accepted by the node, then failed", broken, &Intent{State: hubv1.IntentConverging, Attempt: &Attempt{State: hubv1.AttemptSucceeded}}, hubv1.PresenceOnline, hubv1.ConvergenceDegraded, "exit_status"},
		{"previous config version still running", rejected, &Intent{State: hubv1.IntentConverging, Attempt: &Attempt{State: hubv1.AttemptSucceeded}}, hubv1.PresenceOnline, hubv1.ConvergenceDegraded, "invalid_config"},
		{"finished after it was reached", finished, &Intent{State: hubv1.IntentConverged}, hubv1.PresenceOnline, hubv1.ConvergenceDegraded, "finished"},
		{"ambiguous", older, &Intent{State: hubv1.IntentConverging, Attempt: &Attempt{State: hubv1.AttemptAmbiguous}, AwaitingReportSince: &noon}, hubv1.PresenceOnline, hubv1.ConvergenceDegraded, hubv1.ReasonAmbiguous},
		{"retrying", older, &Intent{State: hubv1.IntentRetrying, Failure: &hubv1.Failure{Code: "disk_full"}}, hubv1.PresenceOnline, hubv1.ConvergenceDegraded, "disk_full"},
		{"retrying, offline", older, &Intent{State: hubv1.IntentRetrying, Failure: &hubv1.Failure{Code: "disk_full"}}, hubv1.PresenceOffline, hubv1.ConvergenceDegraded, "disk_full"},
		{"reached", reached, &Intent{State: hubv1.IntentConverged}, hubv1.PresenceOnline, hubv1.ConvergenceInSync, ""},
		{"reached while live", reached, &Intent{State: hubv1.IntentRetrying}, hubv1.PresenceOnline, hubv1.ConvergenceInSync, ""},
		{"reached, offline", reached, &Intent{State: hubv1.IntentConverged}, hubv1.PresenceOffline, hubv1.ConvergenceUnknown, hubv1.ReasonNodeOffline},
		{"broken after it was reached", broken, &Intent{State: hubv1.IntentConverged}, hubv1.PresenceOnline, hubv1.ConvergenceDegraded, "exit_status"},
		{"starting again after it was reached", observed(hubv1.StateStarting, 4, "cfg-2"), &Intent{State: hubv1.IntentConverged}, hubv1.PresenceOnline, hubv1.ConvergenceDegraded, "starting"},
		{"broken, then offline", broken, &Intent{State: hubv1.IntentConverged}, hubv1.PresenceOffline, hubv1.ConvergenceDegraded, "exit_status"},
		{"blocked", older, &Intent{State: hubv1.IntentBlocked, Failure: &hubv1.Failure{Code: "invalid_config"}}, hubv1.PresenceOnline, hubv1.ConvergenceBlocked, "invalid_config"},
		{"blocked, offline", older, &Intent{State: hubv1.IntentBlocked, Failure: &hubv1.Failure{Code: "invalid_config"}}, hubv1.PresenceOffline, hubv1.ConvergenceBlocked, "invalid_config"},
		{"canceled", older, &Intent{State: hubv1.IntentCanceled}, hubv1.PresenceOnline, hubv1.ConvergenceBlocked, hubv1.ReasonCanceled},
		{"canceled but reached", reached, &Intent{State: hubv1.IntentCanceled}, hubv1.PresenceOnline, hubv1.ConvergenceInSync, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.intent != nil {
				c.intent.Desired, c.intent.Generation = want, want.Generation
			}
			got := Converge(c.observed, c.intent, c.presence, noon, Convergence{})
			if got.State != c.state || got.Reason != c.reason || !got.Since.Equal(noon) {
				t.Errorf("got %+v, want %s %q", got, c.state, c.reason)
			}
		})
	}
}

func TestConvergeKeepsSince(t *testing.T) {
	before := Convergence{State: hubv1.ConvergencePending, Reason: hubv1.ReasonNodeOffline, Since: noon}
	i := &Intent{State: hubv1.IntentAccepted, Desired: want}
	later := noon.Add(time.Minute)
	if got := Converge(observed(hubv1.StateRunning, 3, "cfg-1"), i, hubv1.PresenceOnline, later, before); got.Since != noon || got.Reason != "" {
		t.Errorf("got %+v, want Since unchanged when only the reason changes", got)
	}
	i.Attempt = &Attempt{State: hubv1.AttemptDispatched}
	if got := Converge(observed(hubv1.StateRunning, 3, "cfg-1"), i, hubv1.PresenceOnline, later, before); got.Since != later {
		t.Errorf("got %+v, want Since updated for a new state", got)
	}
}

func TestSatisfies(t *testing.T) {
	restart := want
	restart.ActionID = "restart-1"
	done := observed(hubv1.StateRunning, 4, "cfg-2")
	done.CompletedActions = []string{"restart-0", "restart-1"}
	absent := hubv1.Desired{State: hubv1.StateAbsent, Generation: 4, ConfigVersion: "cfg-2"}
	for _, c := range []struct {
		name      string
		desired   *hubv1.Desired
		observed  *hubv1.Observed
		done      bool
		satisfied bool
	}{
		{"all as desired", &want, observed(hubv1.StateRunning, 4, "cfg-2"), false, true},
		{"nothing desired", nil, observed(hubv1.StateRunning, 4, "cfg-2"), false, false},
		{"nothing observed", &want, nil, false, false},
		{"older generation", &want, observed(hubv1.StateRunning, 3, "cfg-2"), false, false},
		{"newer generation", &want, observed(hubv1.StateRunning, 5, "cfg-2"), false, false},
		{"another state", &want, observed(hubv1.StateStarting, 4, "cfg-2"), false, false},
		{"another config version", &want, observed(hubv1.StateRunning, 4, "cfg-1"), false, false},
		{"running without the restart", &restart, observed(hubv1.StateRunning, 4, "cfg-2"), false, false},
		{"running after the restart", &restart, done, false, true},
		{"restart confirmed earlier", &restart, observed(hubv1.StateRunning, 4, "cfg-2"), true, true},
		{"absent has no config version", &absent, observed(hubv1.StateAbsent, 4, ""), false, true},
		{"absent of an older generation", &absent, observed(hubv1.StateAbsent, 0, ""), false, false},
	} {
		if got := Satisfies(c.desired, c.observed, c.done); got != c.satisfied {
			t.Errorf("%s: got %v", c.name, got)
		}
	}
}

// Whatever a node reports about its own target, the hub must not attribute it to the intent.
func TestOtherTargetBlocks(t *testing.T) {
	targets := []hubv1.StreamTarget{
		{State: hubv1.StateStopped, ConfigVersion: "cfg-2"},
		{State: hubv1.StateRunning, ConfigVersion: "cfg-7"},
		{State: hubv1.StateRunning, ConfigVersion: "cfg-2", ConfigDigest: "sha256:other"},
	}
	failures := []*hubv1.Failure{
		nil,
		{Class: hubv1.ClassTransient, Code: "config_unavailable"},
		{Class: hubv1.ClassConfigRejected, Code: "invalid_config"},
	}
	for _, target := range targets {
		for _, failure := range failures {
			i, o := newIntent(""), observed(hubv1.StateRunning, 4, "cfg-2")
			o.Target, o.Failure = target, failure
			i.Observe(noon, o, ReportInfo{})
			got := Converge(o, i, hubv1.PresenceOnline, noon, Convergence{})
			if got.State != hubv1.ConvergenceBlocked || got.Reason != hubv1.CodeGenerationConflict {
				t.Errorf("target %+v, failure %+v: got %+v, want blocked by a conflict", target, failure, got)
			}
		}
	}
}
