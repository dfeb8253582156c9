package cli

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
)

func TestApplyHistoryCommands(t *testing.T) { inVirtualTime(t, testApplyHistoryCommands) }

func testApplyHistoryCommands(t *testing.T, s *shell) {
	s.ok("create", "tenant", "prod")
	const prod = "/api/v1/tenants/prod"
	blocked := cloudv1.Apply{
		ID: "a-2", Trigger: "spec changed", Seconds: 3, Result: cloudv1.ApplyBlocked, Phase: "done",
		Plan: cloudv1.PlanSummary{Add: 1, Destroy: 1}, PlanID: "5f1d0c2ab93e7744", Blocked: []string{`vm.machine["w-2"] (replace)`},
		Error: "the plan requires approval",
	}
	s.putApply(cloudv1.Apply{ID: "a-1", Trigger: "first apply", Seconds: 12.5, Result: "succeeded", Plan: cloudv1.PlanSummary{Add: 4}})
	s.putApply(blocked)
	s.stub("GET "+prod+"/applies/a-2/log", 200, "2026-05-28T09:00:00.000Z Plan: 1 to add\n")
	s.stub("POST "+prod+"/applies", 202, cloudv1.ApplyRequested{Retried: true})
	s.stub("DELETE "+prod+"/applies/a-2", 202, cloudv1.ApplyObject{Status: cloudv1.ApplyStatus{Apply: blocked}})
	s.stub("POST "+prod+"/plan", 200, cloudv1.Plan{
		ID: "5f1d0c2ab93e7744", Blocked: true, Summary: cloudv1.PlanSummary{Add: 2, Change: 1, Destroy: 1},
		Changes: []cloudv1.PlanChange{
			{Address: `vm.machine["w-2"]`, Action: "replace", Blocked: true, Attributes: []cloudv1.PlanAttribute{{Name: "size", Before: `"small"`, After: `"large"`}}},
			{Address: `vm.machine["w-3"]`, Action: "create"},
			{Address: `talos_machine_configuration_apply.machine["w-1"]`, Action: "update", Attributes: []cloudv1.PlanAttribute{{Name: "machine_configuration", Before: "(secret)", After: "(secret)"}}},
		},
	})
	s.stub("GET "+prod+"/state/versions", 200, meta.List[cloudv1.StateVersion]{Items: []cloudv1.StateVersion{
		{Version: 8, Serial: 7, StoredAt: time.Now(), Size: 20480, RestoredFrom: 6, Current: true}, {Version: 7, Serial: 7, StoredAt: time.Now(), Size: 20000, Apply: "a-1"},
	}})
	s.stub("GET "+prod+"/state/versions/7", 200, `{"encrypted_data":"AAAA"}`)
	s.stub("POST "+prod+"/state/versions/7/restore", 200, cloudv1.StateVersion{Version: 9, RestoredFrom: 7, Current: true})
	golden(t, "applies", s.transcript("plan prod", "get applies -t prod", "describe apply prod/a-2", "logs apply -t prod", "get applies -o name --limit 1",
		"approve prod", "approve tenant prod 5f1d0c2ab93e7744", "cancel apply/prod/a-2", "cancel apply -t prod", "logs apply", "delete apply prod/a-1", "retry tenant/prod",
		"get state-versions -t prod", "export state-version 7 -t prod", "export state-version prod/x", "rollback tenant prod --to-state-version 7", "plan"))
	s.stub("POST "+prod+"/plan", 200, cloudv1.Plan{})
	want(t, s.ok("plan", "prod"), "No changes: tenant prod is up to date.")
	s.stub("POST "+prod+"/applies", 202, cloudv1.ApplyRequested{})
	want(t, s.ok("retry", "prod"), "Tenant prod has nothing to retry.")
	want(t, s.ok("retry", "cluster", "prod"), "Tenant prod has nothing to retry.")

	want(t, s.ok("override", "prod"), "Tenant prod is not halted.")
	want(t, s.ok("override", "prod", "9c41"), "halt 9c41 overridden")
	halt := cloudv1.Halt{ID: "9c41", Reason: cloudv1.HaltDrainBlocked, Message: "cannot drain w-0", Override: "stop its pods"}
	s.stub("GET "+prod, 200, cloudv1.Tenant{Status: cloudv1.TenantStatus{Halts: []cloudv1.Halt{halt}}})
	want(t, s.ok("override", "prod"), "DrainBlocked: cannot drain w-0", "To stop its pods:  freehold override prod 9c41")
}
