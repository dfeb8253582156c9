package server_test

import (
	"bytes"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// auditTrail waits for n entries that match f and returns them, oldest first.
func auditTrail(t *testing.T, admin *client.Client, f client.AuditFilter, n int) (out []string) {
	t.Helper()
	wait.Until(t, fmt.Sprintf("%d entries of %+v", n, f), func() ([]string, bool) {
		entries, err := admin.Audit(t.Context(), f, 0)
		if err != nil {
			t.Fatal(err)
		}
		out = nil
		for _, e := range slices.Backward(entries) {
			if e.Address == "" || e.CorrelationID == "" {
				t.Errorf("%+v has no address or correlation ID", e)
			}
			out = append(out, strings.TrimSpace(fmt.Sprintf("%s %s %s %s %s", e.Principal, e.Action, e.Resource, first(e.Code, e.Outcome), string(e.Detail))))
		}
		return out, len(out) >= n
	})
	return out
}

func first(a, b string) string {
	if a != "" {
		return a
	}
	return b
}

// The routes come from the OpenAPI document, so new ones are covered automatically.
func TestRejectedMutationsAreAudited(t *testing.T) {
	s := servertest.New(t)
	admin := s.Admin
	var want []string
	for _, r := range routes(t) {
		if r.Method == http.MethodGet || r.Access == "public" || r.ID == "validate-config-version" {
			continue
		}
		want = append(want, r.ID)
		if status := r.probe(t, s.URL, ""); status != http.StatusUnauthorized {
			t.Errorf("%s without a credential: %d", r.ID, status)
		}
	}
	var got []string
	wait.Until(t, "an entry for each", func() ([]string, bool) {
		entries, err := admin.Audit(t.Context(), client.AuditFilter{Outcome: "rejected"}, 0)
		if err != nil {
			t.Fatal(err)
		}
		got = nil
		for _, e := range entries {
			got = append(got, e.Action)
			if e.Principal != "" || e.Resource == "" || e.Code == "" || e.Address == "" {
				t.Errorf("%+v", e)
			}
		}
		return got, len(got) >= len(want)
	})
	slices.Sort(got)
	slices.Sort(want)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}

func TestAuditRecordsChanges(t *testing.T) {
	s := servertest.New(t)
	admin := s.Admin
	ctx := t.Context()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, err := client.Users(admin).Create(ctx, &identityv1.User{Metadata: meta.Metadata{Name: "ada"}, Spec: identityv1.UserSpec{Role: "edit", Password: servertest.Password + "1"}})
	must(err)
	ada := s.Login(t, "ada", servertest.Password+"1")
	tenant := &cloudv1.Tenant{Metadata: meta.Metadata{Name: "prod"}, Spec: cloudv1.TenantSpec{KubernetesVersion: "1.34.2", TalosVersion: "1.12.6"}}
	tenant, err = client.Tenants(ada).Create(ctx, tenant)
	must(err)
	_, err = client.Tenants(ada).Update(ctx, tenant) // changes nothing
	must(err)
	tenant.Spec.KubernetesVersion = "1.35.0"
	tenant.Spec.ControlPlaneEndpoint = "https://secret.example.com:6443"
	tenant.Metadata.Labels = map[string]string{"env": "prod"}
	_, err = client.Tenants(ada).Update(ctx, tenant)
	must(err)
	group := &cloudv1.NodeGroup{Metadata: meta.Metadata{Name: "cp", Labels: map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}},
		Spec: cloudv1.NodeGroupSpec{Count: 1, ProviderClass: "metal"}}
	_, err = client.NodeGroups(ada, "prod").Create(ctx, group)
	must(err)
	_, err = client.NodeGroups(ada, "prod").Modify(ctx, "cp", func(g *cloudv1.NodeGroup) error { g.Spec.Count = 3; return nil })
	must(err)
	if _, err := client.Tenants(ada).Create(ctx, &cloudv1.Tenant{Metadata: meta.Metadata{Name: "prod"}, Spec: tenant.Spec}); !client.IsConflict(err) {
		t.Errorf("duplicate create: %v", err)
	}
	if _, err := client.Users(ada).Delete(ctx, "admin", client.DeleteOptions{}); !client.IsForbidden(err) {
		t.Errorf("an editor deletes a user: %v", err)
	}
	_, err = client.Tenants(ada).Delete(ctx, "prod", client.DeleteOptions{})
	must(err)
	must(ada.Logout(ctx))

	want := []string{
		`ada login user/ada accepted`,
		`ada create-tenant tenant/prod accepted {"change":"created","generation":1}`,
		`ada update-tenant tenant/prod accepted`,
		`ada update-tenant tenant/prod accepted {"change":"updated","generation":2,"fields":[{"path":"spec.controlPlaneEndpoint"},` +
			`{"path":"spec.kubernetesVersion","from":"1.34.2","to":"1.35.0"},{"path":"metadata.labels.env"}]}`,
		`ada create-node-group nodegroup/prod/cp accepted {"change":"created","generation":1}`,
		`ada update-node-group nodegroup/prod/cp accepted {"change":"updated","generation":2,"fields":[{"path":"spec.count","from":1,"to":3}]}`,
		`ada create-tenant tenant Conflict`,
		`ada delete-user user/admin Forbidden`,
		`ada delete-tenant tenant/prod accepted {"change":"deleted","generation":2}`,
		`ada logout user/ada accepted`,
	}
	got := auditTrail(t, admin, client.AuditFilter{Principal: "ada"}, len(want))
	slices.Sort(want) // Some entries are written asynchronously.
	slices.Sort(got)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}

func TestAuditOmitsSecrets(t *testing.T) {
	s := servertest.New(t)
	admin := s.Admin
	ctx := t.Context()
	c, err := client.New(client.Config{Server: s.URL})
	if err != nil {
		t.Fatal(err)
	}
	for _, user := range []string{"admin", "a password typed into the wrong field"} {
		if _, err := c.Login(ctx, user, "wrong"); !client.IsUnauthorized(err) {
			t.Errorf("a wrong password: %v", err)
		}
	}
	created, err := admin.CreateToken(ctx, "admin", &identityv1.APIToken{Metadata: meta.Metadata{Name: "ci"}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := client.Users(admin).Modify(ctx, "admin", func(u *identityv1.User) error { u.Spec.Password = servertest.Password + "2"; return nil }); err != nil {
		t.Fatal(err)
	}
	if _, err := client.Tokens(admin, "admin").Delete(ctx, "ci", client.DeleteOptions{}); err != nil {
		t.Fatal(err)
	}
	want := []string{
		`admin login user/admin accepted`, `login user/admin Unauthorized`, `login user Unauthorized`,
		`admin create-token apitoken/admin/ci accepted {"change":"created","generation":1}`,
		`admin update-user user/admin accepted {"change":"updated","generation":2,"fields":[{"path":"spec.passwordHash"}]}`,
		`admin revoke-token apitoken/admin/ci accepted {"change":"deleted","generation":1}`,
	}
	got := auditTrail(t, admin, client.AuditFilter{}, len(want))
	slices.Sort(want)
	slices.Sort(got)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
	if err := s.Store.View(ctx, func(r store.Reader) error {
		rows, err := r.Scan("audit", store.Scan{})
		for _, row := range rows {
			for _, secret := range []string{servertest.Password, created.Token, "$2a$", "wrong"} {
				if bytes.Contains(row.Data, []byte(secret)) {
					t.Errorf("%q is in %s", secret, row.Data)
				}
			}
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
}
