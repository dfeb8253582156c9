package addons

import (
	"errors"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

func TestSecretsOutliveTheirData(t *testing.T) {
	for ref, want := range map[addon.Ref]bool{
		{APIVersion: "v1", Kind: "PersistentVolumeClaim"}:                    true,
		{APIVersion: "autoscaling.k8s.io/v1", Kind: "VerticalPodAutoscaler"}: true,
		{APIVersion: "rbac.authorization.k8s.io/v1", Kind: "Role"}:           false,
	} {
		r := (&release{Entries: []addon.Entry{{Ref: ref}}}).next("b", nil, time.Time{})
		r.Obsolete = nil
		if got := r.next("c", nil, time.Time{}).KeepSecrets; got != want {
			t.Errorf("after dropping a %s, KeepSecrets = %t", ref.Kind, got)
		}
	}
}

func TestCiliumSteps(t *testing.T) {
	for _, c := range []struct {
		revision       int
		from, to, want string
	}{
		{0, "", "1.20.6", ""},
		{0, "v1.17.0", "1.17.0", ""},
		{0, "v1.17.0", "1.17.18", "to 1.17.0"},
		{1, "", "1.20.6", ""},
		{1, "1.17.0", "1.18.3", ""},
		{1, "1.18.3", "1.17.0", ""},
		{1, "1.17.0", "1.20.6", "release of 1.18"},
		{1, "1.20.6", "1.17.0", "release of 1.19"},
	} {
		got := ciliumStepProblem(&release{Revision: c.revision, HealthyVersion: c.from}, c.to)
		if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestDifferences(t *testing.T) {
	a := cloudv1.Addon{Name: "a", Namespace: "a"}
	s := &cluster.Snapshot{Tenant: &cloud.Tenant{Spec: cloudv1.TenantSpec{Addons: []cloudv1.Addon{a}}}}
	same := &release{Spec: addon.Digest(a), Manager: managerOf(s)}
	for name, c := range map[string]struct {
		releases map[string]*release
		want     int
	}{
		"unreadable": {nil, 1},
		"upgraded":   {map[string]*release{"a": {Spec: "newer"}}, 1},
		"removed":    {map[string]*release{"a": {}}, 1},
		"added":      {map[string]*release{"a": same, "b": same}, 1},
		"unchanged":  {map[string]*release{"a": same, "removed": {}, "imported": {Spec: "c", Manager: "other"}}, 0},
	} {
		if got := (Installed{releases: c.releases}).Differences(s); len(got) != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestMessagesOmitValues(t *testing.T) {
	refusal := new(kubeprobe.StatusError)
	refusal.Code = 400
	refusal.Message = "denied: hunter2, aHVudGVyMg=="
	for _, err := range []error{
		explainRefusal(addon.Ref{}, []byte(`{"spec": {"password": "hunter2"}}`), refusal),
		redactValues(errors.New(refusal.Message), cloudv1.Addon{Values: "password: hunter2"}),
	} {
		if !strings.Contains(err.Error(), "denied: …, …") {
			t.Errorf("got %v", err)
		}
	}
}
