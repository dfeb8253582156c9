package server

import (
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/summary"
)

func TestNewLoadBalancerOfATenantMayLackBackends(t *testing.T) {
	for _, test := range []struct {
		name, tenant, reason string
		age, servedFor       time.Duration
		want                 meta.Health
	}{
		{"new", "prod", atlasv1.ReasonNoHealthyBackend, 2 * time.Minute, 0, meta.HealthProgressing},
		{"new, but has served", "prod", atlasv1.ReasonNoHealthyBackend, 2 * time.Minute, time.Minute, meta.HealthWarning},
		{"old", "prod", atlasv1.ReasonNoHealthyBackend, backendStartTime, 0, meta.HealthWarning},
		{"without a tenant", "", atlasv1.ReasonNoHealthyBackend, 0, 0, meta.HealthWarning},
		{"another problem", "prod", atlasv1.ReasonAddressInUse, 0, 0, meta.HealthWarning},
	} {
		createdAt := time.Now().Add(-test.age)
		item := &summary.Item{
			Health: meta.HealthWarning, Reason: test.reason, Since: createdAt.Add(test.servedFor),
			Labels: map[string]string{cloudv1.LabelTenant: test.tenant},
			Object: atlasv1.LoadBalancer{Metadata: meta.Metadata{CreatedAt: createdAt}},
		}
		if got := objectFinding(item, nil).Health; got != test.want {
			t.Errorf("%s: the health is %s, want %s", test.name, got, test.want)
		}
	}
}
