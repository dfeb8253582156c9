package repair

import (
	"fmt"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

const delay = cloudv1.DefaultRepairAfterSeconds * time.Second

// newView returns a tenant in which host hN runs cp-N and w-N.
func newView() view {
	s := clustertest.InCloud(clustertest.New().With("cp", cloudv1.RoleControlPlane, 3, 0, 1, 2).With("w", cloudv1.RoleWorker, 3, 0, 1, 2))
	s.Tenant.Status.APIReady = true
	v := view{Snapshot: s.Snapshot, apiGrace: time.Minute, now: clustertest.Now}
	for _, g := range s.Groups {
		g.Spec.Repair.Enabled = true
	}
	for i, m := range s.Machines {
		s.Apply.Slots = append(s.Apply.Slots, cluster.Slot(m))
		v.vms = append(v.vms, &cluster.VM{Name: cluster.Slot(m), Host: fmt.Sprint("h", i%3), Address: cloud.HostOf(m)})
	}
	return v
}

// kill makes a machine dead since a week ago.
func (v view) kill(slot string) {
	v.At(slot).Status = cloudv1.MachineStatus{NodeRegistered: true, NodeUnreachable: true, DisconnectedAt: new(v.now.Add(-7 * 24 * time.Hour))}
}

func (v view) vm(slot string) *cluster.VM { return v.vms.Of(v.At(slot)) }

func (v view) replacedAt(slot string, at time.Time) {
	v.At(slot).CreatedAt = at.Add(time.Minute)
	v.Group(cluster.SlotGroup(slot)).Status.Repairs = []cloudv1.Repair{{At: at}}
}

func TestDecide(t *testing.T) {
	for name, tc := range map[string]struct {
		edit         func(view)
		due, message string
	}{
		"dead worker":    {edit: func(view) {}, due: "w-0"},
		"dead host":      {edit: func(v view) { v.kill("cp-0") }, due: "cp-0 w-0"},
		"not enabled":    {edit: func(v view) { v.Group("w").Spec.Repair.Enabled = false }},
		"only kubelet":   {edit: func(v view) { v.At("w-0").Status.Connected = true }},
		"longer delay":   {edit: func(v view) { v.Group("w").Spec.Repair.AfterSeconds = 601 }, message: "unless it returns by"},
		"server cut off": {edit: func(v view) { v.At("w-0").Status.NodeUnreachable = false }, message: nodeMayLive},
		"no API":         {edit: func(v view) { v.Tenant.Status.APIReady = false }, message: "cannot confirm"},
		"paused":         {edit: func(v view) { v.Tenant.Spec.Paused = true }, message: "paused"},
		"restoring":      {edit: func(v view) { v.Restore = &cloud.EtcdRestore{} }, message: "restored"},
		"stopped":        {edit: func(v view) { v.vm("w-0").Maintenance = "its VM is stopped" }, message: "stopped"},
		"updating":       {edit: func(v view) { v.Rollout.Steps = []cluster.Step{{Machine: "m-w-0", Error: "x"}} }, message: "delete machine m-w-0 --force"},
		"failing apply":  {edit: func(v view) { v.Apply.Failures = 1 }, message: "apply has failed"},
		"two hosts":      {edit: func(v view) { v.kill("w-1") }, message: "2 of 6"},
		"majority on one host": {message: "3 of 5", edit: func(v view) {
			v.kill("cp-0")
			v.kill("w-1")
			v.vm("w-1").Host = "h0"
			v.vm("w-2").Maintenance = "its VM is stopped"
		}},
		"half on one host": {due: "cp-0 w-0", edit: func(v view) {
			v.kill("cp-0")
			v.Machines = v.Machines[:4]
			v.Group("w").Spec.Count = 1
		}},
		"local volumes":      {edit: func(v view) { v.Tenant.Spec.Plugins.CSI.Type = cloud.CSILocalPath }, message: "local-path"},
		"another is booting": {due: "w-0", edit: func(v view) { v.At("w-1").Status = cloudv1.MachineStatus{DisconnectedAt: &v.now} }},
		"replacement lost its host": {due: "w-0", edit: func(v view) {
			v.replacedAt("w-0", v.At("w-0").Status.DisconnectedAt.Add(-time.Hour))
			v.vm("w-0").HostDown = true
		}},
		"added after a replacement": {due: "w-0", edit: func(v view) {
			v.replacedAt("w-1", v.At("w-0").Status.DisconnectedAt.Add(-time.Hour))
			v.At("w-0").CreatedAt = v.At("w-1").CreatedAt.Add(time.Minute)
		}},
		"replacement died in another group": {due: "cp-0", message: "within a day", edit: func(v view) {
			v.kill("cp-0")
			v.replacedAt("w-0", v.At("w-0").Status.DisconnectedAt.Add(-time.Hour))
		}},
		"workers do not hold up the control plane": {due: "cp-0", edit: func(v view) {
			v.kill("cp-0")
			v.replacedAt("w-1", v.now)
			v.At("w-1").Status.Ready = false
			v.Group("w").Spec.Count++
		}},
		"failing apply with a missing worker": {message: "apply has failed", edit: func(v view) {
			v.kill("cp-0")
			v.Group("w").Spec.Count++
			v.Apply.Failures = 1
		}},
		"another is stopped": {due: "w-0", message: "stopped", edit: func(v view) {
			v.kill("w-1")
			v.vm("w-1").Maintenance = "its VM is stopped"
		}},
		"control plane is moving": {due: "w-0", message: "is moving", edit: func(v view) {
			v.kill("cp-0")
			v.Moves = []cluster.Move{{VM: "cp-1"}}
		}},
		"previous is being removed": {message: "is being removed", edit: func(v view) {
			v.At("cp-0").DeletionTimestamp = &v.now
			v.At("cp-0").Annotations[cloudv1.AnnotationForceDelete] = "true"
		}},
		"previous is not created": {edit: func(v view) { v.Machines = v.Machines[1:] }, message: "waiting for a new machine"},
		"previous is not ready": {message: "is not ready", edit: func(v view) {
			v.replacedAt("cp-0", v.now)
			v.At("cp-0").Status.Ready = false
		}},
		"previous is ready": {edit: func(v view) { v.replacedAt("cp-0", v.now) }, due: "w-0"},
		"replacement died": {message: "within a day", edit: func(v view) {
			v.replacedAt("w-0", v.At("w-0").Status.DisconnectedAt.Add(-time.Hour))
		}},
		"replacement worked for a day": {due: "w-0", edit: func(v view) {
			v.replacedAt("w-0", v.At("w-0").Status.DisconnectedAt.Add(-minLifetime))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			v := newView()
			v.kill("w-0")
			tc.edit(v)
			first := v.decide(nil)
			if len(first.due) > 0 {
				t.Error("a server that has just started replaces a machine")
			}
			v.now = v.now.Add(delay)
			d := v.decide(first.timers)
			var due []string
			for _, m := range d.due {
				due = append(due, cluster.Slot(m))
			}
			if message := d.condition().Message; strings.Join(due, " ") != tc.due || !strings.Contains(message, tc.message) {
				t.Errorf("got %q and %q, want %q and %q", due, message, tc.due, tc.message)
			}
		})
	}
}

func TestInterruptionRestartsTimer(t *testing.T) {
	for name, interrupt := range map[string]func(view){
		"power failure":   func(v view) { v.kill("w-1") },
		"stop":            func(v view) { v.vm("w-0").Maintenance = "its VM is stopped" },
		"host's return":   func(v view) { v.vm("w-0").HostDown = true },
		"restart":         func(v view) { v.vm("w-0").Restarts++ },
		"move":            func(v view) { v.vm("w-0").Host = "h1" },
		"long API outage": func(v view) { v.failAPI(v.apiGrace) },
		"heartbeat":       func(v view) { v.At("w-0").Status.NodeUnreachable = false },
		"reconnection":    func(v view) { v.At("w-0").Status.DisconnectedAt = &v.now },
	} {
		v, interrupted := newView(), newView()
		v.kill("w-0")
		interrupted.kill("w-0")
		interrupt(interrupted)
		running := interrupted.decide(v.decide(nil).timers).timers
		v.now = v.now.Add(delay)
		if len(v.decide(running).due) > 0 {
			t.Errorf("the timer kept running through a %s", name)
		}
	}
}

func (v view) failAPI(ago time.Duration) {
	v.Tenant.Status.APIReady = false
	v.Tenant.Status.Conditions = []meta.Condition{{Type: cloudv1.ConditionAPINotReady, Status: meta.ConditionTrue, LastTransitionTime: v.now.Add(-ago)}}
}

func TestBriefAPIOutageKeepsTimer(t *testing.T) {
	v := newView()
	v.kill("w-0")
	running := v.decide(nil).timers
	v.now = v.now.Add(delay)
	v.failAPI(time.Second)
	during := v.decide(running)
	v.Tenant.Status.APIReady = true
	after := v.decide(during.timers)
	if len(during.due) != 0 || len(after.due) != 1 {
		t.Errorf("%d machines are due during the outage and %d after it, want 0 and 1", len(during.due), len(after.due))
	}
}

func TestManyHostsDown(t *testing.T) {
	for hosts, want := range map[cluster.HostCount]string{
		{Down: 1, Total: 3}:  cloudv1.ReasonWaiting,
		{Down: 2, Total: 9}:  cloudv1.ReasonTooManyFailures,
		{Down: 2, Total: 10}: cloudv1.ReasonWaiting,
	} {
		v := newView()
		v.kill("w-0")
		v.hosts = hosts
		if got := v.decide(nil).reason; got != want {
			t.Errorf("%+v: got %s, want %s", hosts, got, want)
		}
	}
}

func TestRebootRaisesNoWarning(t *testing.T) {
	v := newView()
	v.At("w-0").Status = cloudv1.MachineStatus{NodeRegistered: true, DisconnectedAt: new(v.now)}
	if got := v.decide(nil).reason; got != cloudv1.ReasonWaiting {
		t.Errorf("got %s, want Waiting", got)
	}
}

func TestMissingNodeCountsOnlyOnDeadHost(t *testing.T) {
	for _, hostDown := range []bool{false, true} {
		if err := checkNode(nil, &cluster.VM{HostDown: hostDown}); (err == nil) != hostDown {
			t.Errorf("HostDown %t: got %v", hostDown, err)
		}
	}
}

func TestQuorumCondition(t *testing.T) {
	for hosts, want := range map[string]string{"a": "", "aa": "", "abc": "", "aabbc": "", "abb": "host b", "aabc": "host a", "acccb": "host c"} {
		v := newView()
		v.Machines = v.Machines[:len(hosts)]
		for i, m := range v.Machines {
			m.Labels[cloudv1.LabelRole] = string(cloudv1.RoleControlPlane)
			v.vms[i].Host = hosts[i : i+1]
		}
		if got, _, _ := strings.Cut(v.quorumCondition().Message, " runs"); got != want {
			t.Errorf("%s: got %q, want %q", hosts, got, want)
		}
	}
}
