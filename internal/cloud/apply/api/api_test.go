package api_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/danielgtaylor/huma/v2"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// wantError checks an error's reason and that its message contains the given strings.
func wantError(t *testing.T, err error, reason string, substrings ...string) {
	t.Helper()
	var e *client.Error
	if !errors.As(err, &e) || e.Reason != reason {
		t.Errorf("error = %v, want reason %s", err, reason)
		return
	}
	for _, s := range substrings {
		if !strings.Contains(e.Message, s) {
			t.Errorf("%q does not contain %q", e.Message, s)
		}
	}
}

func TestListApplies(t *testing.T) {
	d := newFixture(t)
	c := d.clients["view"]
	if list, err := c.Applies(t.Context(), "prod", 0); err != nil || len(list) != 0 {
		t.Errorf("before the first: %v, %v", list, err)
	}
	first := d.apply(map[string]tofutest.Thing{"a": {}, "b": {Fail: "no room"}})
	if first.Result != "failed" || first.Error != tofutest.AddressOf("b")+": Injected failure: no room" || first.FinishedAt == nil {
		t.Errorf("first %+v", first)
	}
	second := d.apply(map[string]tofutest.Thing{"a": {}, "b": {}})
	if second.Result != "succeeded" || second.Plan != (cloudv1.PlanSummary{Add: 1}) || len(second.Resources) != 1 ||
		second.Resources[0].Address != tofutest.AddressOf("b") || second.Resources[0].Action != "create" || second.Resources[0].State != "done" {
		t.Errorf("second %+v", second)
	}
	list, err := c.Applies(t.Context(), "prod", 0)
	if err != nil || len(list) != 2 || list[0].ID != second.ID || list[1].ID != first.ID {
		t.Errorf("%+v, %v", list, err)
	}
	_, err = c.Applies(t.Context(), "none", 0)
	wantError(t, err, "NotFound", `tenant "none"`)
	_, err = c.Apply(t.Context(), "prod", "none")
	wantError(t, err, "NotFound", `apply "none"`)
	_, err = c.Applies(t.Context(), "prod", 501)
	wantError(t, err, "BadRequest", "limit")
}

func TestApplyLog(t *testing.T) {
	d := newFixture(t)
	c := d.clients["view"]
	d.setDesired(map[string]tofutest.Thing{"a": {}, "slow": {Delay: 300}})
	running := d.begin()
	var log bytes.Buffer
	if err := c.ApplyLog(t.Context(), "prod", running.ID, &log); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"Plan: 2 to add", tofutest.AddressOf("a") + ": done", tofutest.AddressOf("slow") + ": done"} {
		if !strings.Contains(log.String(), want) {
			t.Errorf("the log has no %q:\n%s", want, &log)
		}
	}
	wait.Until(t, "the apply finishes", func() (any, bool) { return d.newest(), d.newest().Ended() })
	var again bytes.Buffer
	if err := c.ApplyLog(t.Context(), "prod", running.ID, &again); err != nil || again.String() != log.String() {
		t.Errorf("read again: %v\n%s", err, &again)
	}
	wantError(t, c.ApplyLog(t.Context(), "prod", "none", io.Discard), "NotFound")
	for i := range 3 {
		d.apply(map[string]tofutest.Thing{"a": {Text: fmt.Sprint(i)}, "slow": {}})
	}
	wantError(t, c.ApplyLog(t.Context(), "prod", running.ID, io.Discard), "Gone", "no longer available")
}

func TestApprovePlan(t *testing.T) {
	d := newFixture(t)
	c := d.clients["edit"]
	approve := func(plan string) error {
		_, err := c.RequestApply(t.Context(), "prod", cloudv1.ApplyRequest{Approve: plan})
		return err
	}
	wantError(t, approve("0123456789abcdef"), "Conflict", "no plan")
	d.apply(map[string]tofutest.Thing{"a": {}, "b": {}, "c": {}})
	less := map[string]tofutest.Thing{"a": {}, "b": {}}
	blocked := d.apply(less)
	if blocked.Result != cloudv1.ApplyBlocked || blocked.PlanID == "" || !slices.Equal(blocked.Blocked, []string{tofutest.AddressOf("c") + " (delete)"}) || !d.exists("c") {
		t.Fatalf("%+v", blocked)
	}
	wantError(t, approve("0123456789abcdef"), "Conflict", blocked.PlanID, tofutest.AddressOf("c"))
	if err := approve(blocked.PlanID); err != nil {
		t.Fatal(err)
	}
	// The spec changes before the approval is used, which produces a different plan.
	other := d.apply(map[string]tofutest.Thing{"a": {}})
	if other.Result != cloudv1.ApplyBlocked || other.PlanID == blocked.PlanID || !d.exists("b") || !d.exists("c") {
		t.Fatalf("%+v", other)
	}
	wantError(t, approve(blocked.PlanID), "Conflict", other.PlanID)
	if err := approve(other.PlanID); err != nil {
		t.Fatal(err)
	}
	approved := d.apply(map[string]tofutest.Thing{"a": {}})
	if approved.Result != "succeeded" || approved.ApprovedBy != "edit-user" || approved.PlanID != other.PlanID || d.exists("b") || d.exists("c") || !d.exists("a") {
		t.Errorf("%+v", approved)
	}
	wantError(t, approve(other.PlanID), "Conflict", "no plan")
	_, err := c.RequestApply(t.Context(), "none", cloudv1.ApplyRequest{Approve: "x"})
	wantError(t, err, "NotFound")
	if got := d.audit(); !slices.Equal(got, []string{"approve-plan by edit-user", "approve-plan by edit-user"}) {
		t.Errorf("audit %v", got)
	}
}

func TestRespondToHalts(t *testing.T) {
	d := newFixture(t)
	// halts returns the stored halts, after adding some.
	halts := func(add ...cloudv1.Halt) (list []cloudv1.Halt) {
		err := d.store.Update(t.Context(), func(tx store.Tx) error {
			tenant, err := cloud.Tenants.Get(tx, "prod")
			if err != nil {
				return err
			}
			tenant.Status.Halts = append(tenant.Status.Halts, add...)
			list = tenant.Status.Halts
			return cloud.Tenants.Update(tx, tenant)
		})
		if err != nil {
			t.Fatal(err)
		}
		return list
	}
	request := func(in cloudv1.ApplyRequest) (*cloudv1.ApplyRequested, error) {
		return d.clients["edit"].RequestApply(t.Context(), "prod", in)
	}
	halts(cloudv1.Halt{ID: "a", Reason: cloudv1.HaltDrainBlocked}, cloudv1.Halt{ID: "b", Reason: cloudv1.HaltDrainBlocked},
		cloudv1.Halt{ID: "c", Reason: cloudv1.HaltUpdateFailed})

	_, err := request(cloudv1.ApplyRequest{Override: "gone"})
	wantError(t, err, "Conflict", "no halt")
	if got, err := request(cloudv1.ApplyRequest{Override: "a"}); err != nil || got.Overridden.RespondedBy != "edit-user" {
		t.Errorf("override: got %+v, %v", got, err)
	}
	if got, err := request(cloudv1.ApplyRequest{}); err != nil || !got.Retried {
		t.Errorf("retry: got %+v, %v", got, err)
	}
	if got := halts(); got[0].Response != cloudv1.ResponseOverride || got[1].Response != "" || got[2].Response != cloudv1.ResponseRetry {
		t.Errorf("halts = %+v, want one override and one retry", got)
	}
	if got := d.audit(); !slices.Equal(got, []string{"override-halt by edit-user", "retry-apply by edit-user"}) {
		t.Errorf("audit %v", got)
	}
}

func TestCancelApply(t *testing.T) {
	d := newFixture(t)
	c := d.clients["edit"]
	things := map[string]tofutest.Thing{"a": {}, "slow": {Delay: 600000}}
	d.setDesired(things)
	running := d.begin()
	wait.Until(t, "the apply creates a resource", func() (any, bool) { return d.newest(), d.exists("a") })
	if _, err := c.CancelApply(t.Context(), "prod", running.ID); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the apply finishes", func() (any, bool) { return d.newest(), d.newest().Ended() })
	if got := d.newest(); got.Result != "canceled" || got.Error != "Canceled by edit-user" {
		t.Errorf("%+v", got)
	}
	held := func() bool {
		rec, err := d.applies.Record(t.Context(), d.uid)
		if err != nil {
			t.Fatal(err)
		}
		return rec.Holds(d.spec().Digest)
	}
	if !held() {
		t.Error("the canceled apply would restart immediately")
	}
	_, err := c.CancelApply(t.Context(), "prod", running.ID)
	wantError(t, err, "Conflict", "already finished: canceled")
	_, err = c.CancelApply(t.Context(), "prod", "none")
	wantError(t, err, "NotFound")
	for _, want := range []bool{true, false} {
		if got, err := c.RequestApply(t.Context(), "prod", cloudv1.ApplyRequest{}); err != nil || held() || got.Retried != want {
			t.Errorf("retry: got %+v, %v, held %t; want retried %t", got, err, held(), want)
		}
	}
	if got := d.audit(); !slices.Equal(got, []string{"cancel-apply by edit-user", "retry-apply by edit-user", "retry-apply by edit-user"}) {
		t.Errorf("audit %v", got)
	}
}

func TestPlan(t *testing.T) {
	d := newFixture(t)
	c := d.clients["edit"]
	d.setDesired(map[string]tofutest.Thing{"a": {}})
	if plan, err := c.Plan(t.Context(), "prod"); err != nil || plan.Summary != (cloudv1.PlanSummary{Add: 1}) || plan.Blocked || d.exists("a") {
		t.Errorf("plan of an empty tenant: %+v, %v", plan, err)
	}
	d.apply(map[string]tofutest.Thing{"a": {}, "b": {Text: "1", Secret: "hunter2"}, "c": {}})
	d.setDesired(map[string]tofutest.Thing{"b": {Text: "2", Secret: "hunter3"}, "c": {Kind: "other"}, "d": {}})
	plan, err := c.Plan(t.Context(), "prod")
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, x := range plan.Changes {
		got = append(got, fmt.Sprint(x.Action, " ", x.Address, " ", x.Blocked, " ", x.Attributes))
	}
	want := []string{
		"delete " + tofutest.AddressOf("a") + " true []",
		"update " + tofutest.AddressOf("b") + ` false [{secret (secret) (secret)} {text "1" "2"}]`,
		"replace " + tofutest.AddressOf("c") + ` true [{kind  "other"}]`,
		"create " + tofutest.AddressOf("d") + " false []",
	}
	if !slices.Equal(got, want) || !plan.Blocked || plan.Summary != (cloudv1.PlanSummary{Add: 2, Change: 1, Destroy: 2}) {
		t.Errorf("plan %+v\n%s", plan, strings.Join(got, "\n"))
	}
	if !d.exists("a") || d.exists("d") {
		t.Error("planning changed resources")
	}
	if blocked := d.apply(map[string]tofutest.Thing{"b": {Text: "2", Secret: "hunter3"}, "c": {Kind: "other"}, "d": {}}); blocked.PlanID != plan.ID {
		t.Errorf("apply has plan %s, want %s", blocked.PlanID, plan.ID)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := c.Plan(ctx, "prod"); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled plan: %v", err)
	}
	_, err = c.Plan(t.Context(), "none")
	wantError(t, err, "NotFound")
}

func TestRestoreState(t *testing.T) {
	d := newFixture(t)
	c := d.clients["edit"]
	if list, err := d.clients["view"].StateVersions(t.Context(), "prod"); err != nil || len(list) != 0 {
		t.Errorf("before the first apply: %v, %v", list, err)
	}
	d.apply(map[string]tofutest.Thing{"a": {}})
	d.apply(map[string]tofutest.Thing{"a": {}, "b": {}})
	list, err := d.clients["view"].StateVersions(t.Context(), "prod")
	if err != nil || len(list) != 2 || list[0].Version != 2 || !list[0].Current || list[1].Current || list[1].Size == 0 || list[1].Apply == "" {
		t.Fatalf("%+v, %v", list, err)
	}
	if body, err := c.StateVersion(t.Context(), "prod", 1); err != nil || !bytes.Contains(body, []byte("encrypted_data")) || bytes.Contains(body, []byte("fake_thing")) {
		t.Errorf("%s, %v", body, err)
	}
	_, err = c.StateVersion(t.Context(), "prod", 7)
	wantError(t, err, "NotFound", "version 7")
	_, err = c.RestoreState(t.Context(), "prod", 2)
	wantError(t, err, "Conflict", "already current")
	_, err = c.RestoreState(t.Context(), "prod", 7)
	wantError(t, err, "NotFound")
	// Restoring version 1 would destroy "a".
	d.setDesired(map[string]tofutest.Thing{"b": {}})
	_, err = c.RestoreState(t.Context(), "prod", 1)
	wantError(t, err, "Conflict", tofutest.AddressOf("a"))
	d.setDesired(map[string]tofutest.Thing{"a": {}, "b": {}})
	if now, err := c.RestoreState(t.Context(), "prod", 1); err != nil || now.Version != 3 || now.RestoredFrom != 1 || !now.Current {
		t.Fatalf("%+v, %v", now, err)
	}
	if next := d.apply(map[string]tofutest.Thing{"a": {}, "b": {}}); next.Result != "succeeded" || next.Plan.Add != 1 || next.Plan.Destroy != 0 {
		t.Errorf("apply after the restore: %+v", next)
	}
	if got := d.audit(); !slices.Equal(got, []string{"restore-state by edit-user"}) {
		t.Errorf("audit %v", got)
	}
}

func TestApplyDeletedTenant(t *testing.T) {
	d := newFixture(t)
	err := d.store.Update(t.Context(), func(tx store.Tx) error {
		tenant, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		tenant.Finalizers = []string{cloudv1.FinalizerMachines}
		if err := cloud.Tenants.Update(tx, tenant); err != nil {
			return err
		}
		_, err = tx.Delete(cloud.Tenants.Kind.Name, "prod", 0)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	_, err = d.clients["edit"].RequestApply(t.Context(), "prod", cloudv1.ApplyRequest{})
	wantError(t, err, "Conflict", "being deleted")
}

func TestApplyRoles(t *testing.T) {
	d := newFixture(t)
	rank := map[string]int{"view": 1, "edit": 2, "admin": 3}
	n := 0
	for path, item := range d.rest.OpenAPI().Paths {
		path = strings.NewReplacer("{name}", "none", "{id}", "none", "{version}", "1").Replace(path)
		for method, op := range map[string]*huma.Operation{http.MethodGet: item.Get, http.MethodPost: item.Post, http.MethodDelete: item.Delete} {
			if op == nil || op.Tags[0] == "Discovery" {
				continue
			}
			n++
			for role := range d.server.Tokens {
				status := d.server.As(role).Do(method, path, "{}").Status
				if allowed := status != http.StatusForbidden; allowed != (rank[string(role)] >= rank[op.Extensions["x-access"].(string)]) || allowed && status != http.StatusNotFound {
					t.Errorf("%s %s returned %d to %s", method, path, status, role)
				}
			}
			if status := d.server.As("").Do(method, path, "{}").Status; status != http.StatusUnauthorized {
				t.Errorf("%s %s returned %d without credentials", method, path, status)
			}
		}
	}
	if n != 11 {
		t.Errorf("%d routes", n)
	}
}

func TestWatchApplies(t *testing.T) {
	d := newFixture(t)
	const path = "/api/v1/tenants/prod/applies"
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	var id string
	var seen []meta.ConditionStatus
	for event, err := range client.Objects(d.clients["view"], path).Watch(ctx, client.WatchOptions{}) {
		if err != nil {
			t.Fatal(err)
		}
		if event.Type == meta.Bookmark {
			id = d.apply(map[string]tofutest.Thing{"a": {}}).ID
			continue
		}
		var status meta.Readiness
		if err := json.Unmarshal(event.Object.Status, &status); err != nil || event.Object.Metadata.Name != id {
			t.Fatalf("event = %+v, %v; want one for apply %s", event, err, id)
		}
		if seen = slices.Compact(append(seen, status.Conditions[0].Status)); slices.Contains(seen, meta.ConditionTrue) {
			break
		}
	}
	if want := []meta.ConditionStatus{meta.ConditionFalse, meta.ConditionTrue}; !slices.Equal(seen, want) {
		t.Errorf("Ready = %v, want %v", seen, want)
	}
	if status := d.server.As("view").Open(t.Context(), http.MethodGet, path+"/"+id+"/events", "{}").StatusCode; status != http.StatusOK {
		t.Errorf("events of one apply: status %d", status)
	}
}
