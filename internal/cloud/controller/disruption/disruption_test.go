package disruption

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

func TestBlocker(t *testing.T) {
	at := time.Unix(0, 0)
	type change = func(clustertest.Builder)
	all := func(changes ...change) change {
		return func(s clustertest.Builder) {
			for _, c := range changes {
				c(s)
			}
		}
	}
	restart := func(slot string, r cloudv1.Restart) change {
		return func(s clustertest.Builder) { s.At(slot).Spec.Restart = &r }
	}
	step := func(slot string, st cluster.Step) change {
		return func(s clustertest.Builder) {
			st.Slot, st.Machine = slot, s.At(slot).Name
			s.Rollout.Steps = append(s.Rollout.Steps, st)
		}
	}
	remove := func(slot string, begun bool) change {
		return func(s clustertest.Builder) { s.Removing(slot).Removals.Of(slot).HoldsLock = begun }
	}
	unhealthy := func(slot string) change { return func(s clustertest.Builder) { s.At(slot).Status.Ready = false } }
	moving := func(slot string) change {
		return func(s clustertest.Builder) {
			a, _ := cloudv1.ParseMachineAddress(s.At(slot).Spec.ManagementAddress)
			s.Moves = []cluster.Move{{VM: slot, Address: a.Host}}
		}
	}
	count := func(n int) change { return func(s clustertest.Builder) { s.Groups[0].Spec.Count = n } }
	gone := func(s clustertest.Builder) { s.Machines = append(s.Machines[:2:2], s.Machines[3:]...) }

	// Each case lists the operations allowed on cp-0 and w-0.
	for name, c := range map[string]struct {
		change  change
		allowed string
	}{
		"idle":                                {all(), "restart change remove worker-restart worker-change"},
		"peer restarting":                     {restart("cp-1", cloudv1.Restart{StartedAt: &at}), "worker-restart worker-change"},
		"peer restart queued":                 {restart("cp-1", cloudv1.Restart{}), "restart change remove worker-restart worker-change"},
		"peer restart failed":                 {restart("cp-1", cloudv1.Restart{StartedAt: &at, FailedAt: &at}), "restart change remove worker-restart worker-change"},
		"peer updating":                       {step("cp-1", cluster.Step{Kind: "config"}), "worker-restart worker-change"},
		"peer update failed":                  {step("cp-1", cluster.Step{Kind: "config", Error: "no"}), "restart change remove worker-restart worker-change"},
		"peer deleted during update":          {all(step("cp-1", cluster.Step{}), func(s clustertest.Builder) { s.At("cp-1").DeletionTimestamp = &at }), "worker-restart worker-change"},
		"peer reset during update":            {all(step("cp-1", cluster.Step{}), unhealthy("cp-1"), func(s clustertest.Builder) { s.At("cp-1").Status.Maintenance = true }), "restart change remove worker-restart worker-change"},
		"peer leaving etcd":                   {remove("cp-1", true), "worker-restart worker-change"},
		"peer removal queued":                 {remove("cp-1", false), "restart change remove worker-restart worker-change"},
		"peer removal queued, self unhealthy": {all(remove("cp-1", false), unhealthy("cp-0")), "restart change remove worker-restart worker-change"},
		"peer restarting, removal queued":     {all(restart("cp-1", cloudv1.Restart{StartedAt: &at}), remove("cp-1", false), unhealthy("cp-0")), "worker-restart worker-change"},
		"peer unhealthy":                      {unhealthy("cp-1"), "restart change remove worker-restart worker-change"},
		"peer and self unhealthy":             {all(unhealthy("cp-0"), unhealthy("cp-1")), "restart change remove worker-restart worker-change"},
		"peer moving":                         {moving("cp-1"), "worker-restart worker-change"},
		"self moving":                         {moving("cp-0"), "remove worker-restart worker-change"},
		"self restarting":                     {restart("cp-0", cloudv1.Restart{StartedAt: &at}), "restart remove worker-restart worker-change"},
		"self updating":                       {step("cp-0", cluster.Step{Kind: "talos"}), "change remove worker-restart worker-change"},
		"worker updating":                     {step("w-0", cluster.Step{Kind: "talos"}), "restart change remove worker-change"},
		"scaling from two to three":           {gone, "change remove worker-restart worker-change"},
		"scaling from two to one":             {all(gone, count(1)), "remove worker-restart worker-change"},
		"scaling to one, self unhealthy":      {all(gone, count(1), unhealthy("cp-0")), "restart change remove worker-restart worker-change"},
		"scaling to one, self updating":       {all(gone, count(1), step("cp-0", cluster.Step{Kind: "talos"})), "change remove worker-restart worker-change"},
		"two by design":                       {all(gone, count(2)), "restart change remove worker-restart worker-change"},
	} {
		t.Run(name, func(t *testing.T) {
			s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 3, 0, 1, 2).With("w", cloudv1.RoleWorker, 1, 0)
			for _, m := range s.Machines {
				m.Status.Ready = true
				s.Apply.Slots = append(s.Apply.Slots, cluster.Slot(m))
			}
			c.change(s)
			var allowed []string
			for _, o := range []struct{ name, blocker string }{
				{"restart", RestartBlocker(s.Snapshot, s.At("cp-0"))}, {"change", Blocker(s.Snapshot, s.At("cp-0"), Update)}, {"remove", Blocker(s.Snapshot, s.At("cp-0"), Remove)},
				{"worker-restart", RestartBlocker(s.Snapshot, s.At("w-0"))}, {"worker-change", Blocker(s.Snapshot, s.At("w-0"), Update)},
			} {
				if o.blocker == "" {
					allowed = append(allowed, o.name)
				}
			}
			if got := strings.Join(allowed, " "); got != c.allowed {
				t.Errorf("allowed = %s, want %s", got, c.allowed)
			}
		})
	}
}

func TestScaleUpBlocker(t *testing.T) {
	at := time.Unix(0, 0)
	for name, c := range map[string]struct {
		change  func(clustertest.Builder)
		blocker string
	}{
		"idle":                {func(clustertest.Builder) {}, ""},
		"restart in progress": {func(s clustertest.Builder) { s.At("cp-1").Spec.Restart = &cloudv1.Restart{StartedAt: &at} }, "is restarting"},
		"move in progress":    {func(s clustertest.Builder) { s.Moves = []cluster.Move{{VM: "cp-1"}} }, "is moving"},
		"restart queued":      {func(s clustertest.Builder) { s.At("cp-1").Spec.Restart = &cloudv1.Restart{} }, ""},
		"update in progress":  {func(s clustertest.Builder) { s.Rollout.Steps = []cluster.Step{{Slot: "cp-1", Machine: "m-cp-1"}} }, "is being updated"},
		"move of a removed machine": {func(s clustertest.Builder) {
			s.Moves = []cluster.Move{{VM: "cp-1", Address: s.At("cp-1").Spec.ManagementAddress}}
			s.Removing("cp-1").Removals.Of("cp-1").Destroyable = true
		}, ""},
		"update failed": {func(s clustertest.Builder) {
			s.Rollout.Steps = []cluster.Step{{Slot: "cp-1", Machine: "m-cp-1", Error: "no"}}
		}, ""},
		"removal in progress": {func(s clustertest.Builder) { s.Removing("cp-1").Removals.Of("cp-1").HoldsLock = true }, ""},
		"worker restarting":   {func(s clustertest.Builder) { s.At("w-0").Spec.Restart = &cloudv1.Restart{StartedAt: &at} }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 4, 0, 1, 2).With("w", cloudv1.RoleWorker, 2, 0)
			s.Bootstrap.Done, s.Apply.Slots = true, []string{"cp-0", "cp-1", "cp-2", "w-0"}
			c.change(s)
			if got := ScaleUpBlocker(s.Snapshot, []string{"cp-0", "cp-1", "cp-2", "cp-3", "w-0"}); (got == "") != (c.blocker == "") || !strings.Contains(got, c.blocker) {
				t.Errorf("control-plane blocker = %q", got)
			}
			if got := ScaleUpBlocker(s.Snapshot, []string{"cp-0", "cp-1", "cp-2", "w-0", "w-1"}); got != "" {
				t.Errorf("worker blocker = %q, want none", got)
			}
		})
	}
}

func TestScaleUpBlocksRestart(t *testing.T) {
	s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 4, 0, 1, 2)
	s.Apply.Slots, s.Apply.DirtySlots = []string{"cp-0", "cp-1", "cp-2"}, []string{"cp-0", "cp-1", "cp-2", "cp-3"}
	for _, m := range s.Machines {
		m.Status.Ready = true
	}
	if got := RestartBlocker(s.Snapshot, s.At("cp-0")); got != "" {
		t.Errorf("blocker without a run = %q, want none", got)
	}
	s.Apply.Run = &apply.Run{}
	if got := RestartBlocker(s.Snapshot, s.At("cp-0")); got == "" {
		t.Error("restart allowed while cp-3 is being created")
	}
}

func TestMoveBlocker(t *testing.T) {
	for name, c := range map[string]struct {
		change func(clustertest.Builder)
		want   string
	}{
		"idle":             {func(clustertest.Builder) {}, ""},
		"self unhealthy":   {func(s clustertest.Builder) { s.At("cp-0").Status.Ready = false }, ""},
		"worker unhealthy": {func(s clustertest.Builder) { s.At("w-0").Status.Ready = false }, ""},
		"peer unhealthy":   {func(s clustertest.Builder) { s.At("cp-1").Status.Ready = false }, "is not healthy"},
		"peer just left":   {func(s clustertest.Builder) { s.At("cp-1").Status.Connected = false }, "is not healthy"},
		"peer restarting":  {func(s clustertest.Builder) { s.At("cp-1").Spec.Restart = &cloudv1.Restart{StartedAt: &clustertest.Now} }, "is restarting"},
		"alone":            {func(s clustertest.Builder) { s.Machines = s.Machines[:1]; s.Machines[0].Status.Ready = false }, ""},
		"tenant deleted": {func(s clustertest.Builder) {
			s.At("cp-1").Status.Ready, s.Tenant.DeletionTimestamp = false, &clustertest.Now
		}, ""},
	} {
		s := clustertest.Full()
		c.change(s)
		address, _, _ := strings.Cut(s.At("cp-0").Spec.ManagementAddress, ":")
		if got := MoveBlocker(s.Snapshot, address); (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
