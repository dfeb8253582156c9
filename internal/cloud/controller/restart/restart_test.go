package restart

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

func TestDecide(t *testing.T) {
	ready := machineapi.Status{Ready: true}
	for name, c := range map[string]struct {
		restart cloudv1.Restart
		boot    machineapi.Boot
		sent    bool
		want    action
		message string
	}{
		"boot ID unknown":        {cloudv1.Restart{}, machineapi.Boot{ID: "a", Status: ready}, false, actionReboot, ""},
		"same boot":              {cloudv1.Restart{BootID: "a"}, machineapi.Boot{ID: "a", Status: ready}, false, actionReboot, ""},
		"request sent":           {cloudv1.Restart{BootID: "a"}, machineapi.Boot{ID: "a"}, true, actionWait, "shutting down"},
		"rebooted":               {cloudv1.Restart{BootID: "a"}, machineapi.Boot{ID: "b", Status: ready}, true, actionFinish, ""},
		"rebooted but not ready": {cloudv1.Restart{BootID: "a"}, machineapi.Boot{ID: "b", Unmet: []string{"etcd"}}, true, actionWait, "etcd"},
		"rebooted on its own":    {cloudv1.Restart{BootID: "a"}, machineapi.Boot{ID: "b", Status: ready}, false, actionFinish, ""},
	} {
		if got, message := decide(c.restart, c.boot, c.sent); got != c.want || !strings.Contains(message, c.message) {
			t.Errorf("%s: %d %q, want %d %q", name, got, message, c.want, c.message)
		}
	}
}

func TestTimeouts(t *testing.T) {
	now := time.Now()
	ago := func(d time.Duration) *time.Time { at := now.Add(-d); return &at }
	for name, r := range map[string]struct {
		requested, started, unreachable *time.Time
		message                         string
	}{
		"just requested":                 {requested: ago(time.Minute), unreachable: ago(time.Hour)},
		"briefly disconnected":           {requested: ago(30 * time.Minute), unreachable: ago(time.Minute)},
		"long disconnected":              {requested: ago(11 * time.Minute), unreachable: ago(time.Hour), message: "unreachable"},
		"queued":                         {requested: ago(30 * time.Minute)},
		"queued too long":                {requested: ago(time.Hour), message: "could not begin"},
		"just started after a long wait": {requested: ago(3 * time.Hour), started: ago(time.Minute), unreachable: ago(time.Minute)},
		"not ready after the reboot":     {requested: ago(time.Hour), started: ago(10 * time.Minute), message: "not ready"},
		"disconnected since the reboot":  {requested: ago(time.Hour), started: ago(10 * time.Minute), unreachable: ago(10 * time.Minute), message: "not ready"},
	} {
		m := &cloud.Machine{}
		m.Status.Connected, m.Status.DisconnectedAt = r.unreachable == nil, r.unreachable
		message := timedOut(m, cloudv1.Restart{RequestedAt: *r.requested, StartedAt: r.started, Message: "the cause"}, now, 10*time.Minute)
		if (message == "") != (r.message == "") || !strings.Contains(message, r.message) || message != "" && !strings.Contains(message, "the cause") {
			t.Errorf("%s: %q, want %q", name, message, r.message)
		}
	}
}
