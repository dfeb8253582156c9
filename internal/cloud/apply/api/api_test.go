package api_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// refused checks the server's reason, and that its message says what is given.
func refused(t *testing.T, err error, reason string, says ...string) {
	t.Helper()
	var e *client.Error
	if !errors.As(err, &e) || e.Reason != reason {
		t.Errorf("%v, not refused as %s", err, reason)
		return
	}
	for _, s := range says {
		if !strings.Contains(e.Message, s) {
			t.Errorf("%q does not say %q", e.Message, s)
		}
	}
}

func TestAppliesTellWhatWasDone(t *testing.T) {
	d := newDesk(t)
	c := d.clients["view"]
	if list, err := c.Applies(t.Context(), "prod", 0); err != nil || len(list) != 0 {
		t.Errorf("before the first: %v, %v", list, err)
	}
	first := d.apply(map[string]tofutest.Thing{"a": {}, "b": {Fail: "no room"}})
	if first.Result != "failed" || first.Error != tofutest.AddressOf("b")+": The thing refuses to be made: no room" || first.FinishedAt == nil {
		t.Errorf("first %+v", first)
	}
	second := d.apply(map[string]tofutest.Thing{"a": {}, "b": {}})
	if second.Result != "succeeded" || second.Plan != (client.PlanSummary{Add: 1}) || len(second.Resources) != 1 ||
		second.Resources[0].Address != tofutest.AddressOf("b") || second.Resources[0].Action != "create" || second.Resources[0].State != "done" {
		t.Errorf("second %+v", second)
	}
	list, err := c.Applies(t.Context(), "prod", 0)
	if err != nil || len(list) != 2 || list[0].ID != second.ID || list[1].ID != first.ID {
		t.Errorf("%+v, %v", list, err)
	}
	_, err = c.Applies(t.Context(), "none", 0)
	refused(t, err, "NotFound", `tenant "none"`)
	_, err = c.Apply(t.Context(), "prod", "none")
	refused(t, err, "NotFound", `apply "none"`)
	_, err = c.Applies(t.Context(), "prod", 501)
	refused(t, err, "BadRequest", "limit")
}

func TestLogGoesOnUntilTheApplyEnds(t *testing.T) {
	d := newDesk(t)
	c := d.clients["view"]
	d.declare(map[string]tofutest.Thing{"a": {}, "slow": {Delay: 300}})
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
	wait.Until(t, "it is settled", func() (any, bool) { return d.newest(), d.newest().Ended() })
	var again bytes.Buffer
	if err := c.ApplyLog(t.Context(), "prod", running.ID, &again); err != nil || again.String() != log.String() {
		t.Errorf("read again: %v\n%s", err, &again)
	}
	refused(t, c.ApplyLog(t.Context(), "prod", "none", io.Discard), "NotFound")
	for i := range 3 {
		d.apply(map[string]tofutest.Thing{"a": {Text: fmt.Sprint(i)}, "slow": {}})
	}
	refused(t, c.ApplyLog(t.Context(), "prod", running.ID, io.Discard), "Gone", "not kept any more")
}

func TestBlockedPlanIsLetThroughByItsApprovalAlone(t *testing.T) {
	d := newDesk(t)
	c := d.clients["edit"]
	approve := func(plan string) error {
		_, err := c.RequestApply(t.Context(), "prod", client.ApplyRequest{Approve: plan})
		return err
	}
	refused(t, approve("0123456789abcdef"), "Conflict", "no plan")
	d.apply(map[string]tofutest.Thing{"a": {}, "b": {}, "c": {}})
	less := map[string]tofutest.Thing{"a": {}, "b": {}}
	blocked := d.apply(less)
	if blocked.Result != client.ApplyBlocked || blocked.PlanID == "" || !slices.Equal(blocked.Blocked, []string{tofutest.AddressOf("c") + " (delete)"}) || !d.exists("c") {
		t.Fatalf("%+v", blocked)
	}
	refused(t, approve("0123456789abcdef"), "Conflict", blocked.PlanID, tofutest.AddressOf("c"))
	if err := approve(blocked.PlanID); err != nil {
		t.Fatal(err)
	}
	// Another plan has come of what is declared before the approval was made use of.
	other := d.apply(map[string]tofutest.Thing{"a": {}})
	if other.Result != client.ApplyBlocked || other.PlanID == blocked.PlanID || !d.exists("b") || !d.exists("c") {
		t.Fatalf("%+v", other)
	}
	refused(t, approve(blocked.PlanID), "Conflict", other.PlanID)
	if err := approve(other.PlanID); err != nil {
		t.Fatal(err)
	}
	through := d.apply(map[string]tofutest.Thing{"a": {}})
	if through.Result != "succeeded" || through.ApprovedBy != "edit-user" || through.PlanID != other.PlanID || d.exists("b") || d.exists("c") || !d.exists("a") {
		t.Errorf("%+v", through)
	}
	refused(t, approve(other.PlanID), "Conflict", "no plan")
	_, err := c.RequestApply(t.Context(), "none", client.ApplyRequest{Approve: "x"})
	refused(t, err, "NotFound")
	if got := d.audit(); !slices.Equal(got, []string{"approve-plan by edit-user", "approve-plan by edit-user"}) {
		t.Errorf("audit %v", got)
	}
}

func TestCancelledApplyIsHeldUntilSomebodyAsksForIt(t *testing.T) {
	d := newDesk(t)
	c := d.clients["edit"]
	things := map[string]tofutest.Thing{"a": {}, "slow": {Delay: 600000}}
	d.declare(things)
	running := d.begin()
	wait.Until(t, "it is at work", func() (any, bool) { return d.newest(), d.exists("a") })
	if _, err := c.CancelApply(t.Context(), "prod", running.ID); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "it has ended", func() (any, bool) { return d.newest(), d.newest().Ended() })
	if got := d.newest(); got.Result != "cancelled" || got.Error != "Cancelled by edit-user" {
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
		t.Error("it would begin again at once")
	}
	_, err := c.CancelApply(t.Context(), "prod", running.ID)
	refused(t, err, "Conflict", "has ended: cancelled")
	_, err = c.CancelApply(t.Context(), "prod", "none")
	refused(t, err, "NotFound")
	if _, err := c.RequestApply(t.Context(), "prod", client.ApplyRequest{}); err != nil || held() {
		t.Errorf("asked for, and still held: %v", err)
	}
	if got := d.audit(); !slices.Equal(got, []string{"cancel-apply by edit-user", "retry-apply by edit-user"}) {
		t.Errorf("audit %v", got)
	}
}

func TestPlanTellsWhatAnApplyWouldDoAndDoesNothing(t *testing.T) {
	d := newDesk(t)
	c := d.clients["edit"]
	d.declare(map[string]tofutest.Thing{"a": {}})
	if plan, err := c.Plan(t.Context(), "prod"); err != nil || plan.Summary != (client.PlanSummary{Add: 1}) || plan.Blocked || d.exists("a") {
		t.Errorf("of a tenant that has nothing: %+v, %v", plan, err)
	}
	d.apply(map[string]tofutest.Thing{"a": {}, "b": {Text: "1", Secret: "hunter2"}, "c": {}})
	d.declare(map[string]tofutest.Thing{"b": {Text: "2", Secret: "hunter3"}, "c": {Kind: "other"}, "d": {}})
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
	if !slices.Equal(got, want) || !plan.Blocked || plan.Summary != (client.PlanSummary{Add: 2, Change: 1, Destroy: 2}) {
		t.Errorf("plan %+v\n%s", plan, strings.Join(got, "\n"))
	}
	if !d.exists("a") || d.exists("d") {
		t.Error("it did something")
	}
	if blocked := d.apply(map[string]tofutest.Thing{"b": {Text: "2", Secret: "hunter3"}, "c": {Kind: "other"}, "d": {}}); blocked.PlanID != plan.ID {
		t.Errorf("its apply has plan %s, not %s", blocked.PlanID, plan.ID)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := c.Plan(ctx, "prod"); !errors.Is(err, context.Canceled) {
		t.Errorf("given up: %v", err)
	}
	_, err = c.Plan(t.Context(), "none")
	refused(t, err, "NotFound")
}

func TestStateIsRestoredUnlessSomethingWouldGo(t *testing.T) {
	d := newDesk(t)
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
	if body, err := c.StateVersion(t.Context(), "prod", 1); err != nil || !bytes.Contains(body, []byte("encrypted_data")) || bytes.Contains(body, []byte("world_thing")) {
		t.Errorf("%s, %v", body, err)
	}
	_, err = c.StateVersion(t.Context(), "prod", 7)
	refused(t, err, "NotFound", "version 7")
	_, err = c.RestoreState(t.Context(), "prod", 2)
	refused(t, err, "Conflict", "in force")
	_, err = c.RestoreState(t.Context(), "prod", 7)
	refused(t, err, "NotFound")
	// What version 1 knows would go.
	d.declare(map[string]tofutest.Thing{"b": {}})
	_, err = c.RestoreState(t.Context(), "prod", 1)
	refused(t, err, "Conflict", tofutest.AddressOf("a"))
	d.declare(map[string]tofutest.Thing{"a": {}, "b": {}})
	if now, err := c.RestoreState(t.Context(), "prod", 1); err != nil || now.Version != 3 || now.RestoredFrom != 1 || !now.Current {
		t.Fatalf("%+v, %v", now, err)
	}
	if next := d.apply(map[string]tofutest.Thing{"a": {}, "b": {}}); next.Result != "succeeded" || next.Plan.Add != 1 || next.Plan.Destroy != 0 {
		t.Errorf("from there: %+v", next)
	}
	if got := d.audit(); !slices.Equal(got, []string{"restore-state by edit-user"}) {
		t.Errorf("audit %v", got)
	}
}

func TestDeletedTenantIsLeftAlone(t *testing.T) {
	d := newDesk(t)
	err := d.store.Update(t.Context(), func(tx store.Tx) error {
		tenant, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		tenant.Finalizers = []string{cloud.FinalizerMachines}
		if err := cloud.Tenants.Update(tx, tenant); err != nil {
			return err
		}
		_, err = tx.Delete(cloud.Tenants.Kind.Name, "prod", 0)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	_, err = d.clients["edit"].RequestApply(t.Context(), "prod", client.ApplyRequest{})
	refused(t, err, "Conflict", "being deleted")
}

func TestEveryRouteAsksForItsRole(t *testing.T) {
	d := newDesk(t)
	rank := map[string]int{"view": 1, "edit": 2, "admin": 3}
	n := 0
	for path, item := range d.rest.OpenAPI().Paths {
		path = strings.NewReplacer("{name}", "none", "{id}", "none", "{version}", "1").Replace(path)
		for method, op := range map[string]*huma.Operation{http.MethodGet: item.Get, http.MethodPost: item.Post, http.MethodDelete: item.Delete} {
			if op == nil {
				continue
			}
			n++
			for role, c := range d.clients {
				status := d.status(c, method, path)
				if allowed := status != http.StatusForbidden; allowed != (rank[role] >= rank[op.Extensions["x-access"].(string)]) || allowed && status != http.StatusNotFound {
					t.Errorf("%s %s answers %d to %s", method, path, status, role)
				}
			}
			if status := d.status(nil, method, path); status != http.StatusUnauthorized {
				t.Errorf("%s %s answers %d to a stranger", method, path, status)
			}
		}
	}
	if n != 9 {
		t.Errorf("%d routes", n)
	}
}
