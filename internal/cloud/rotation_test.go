package cloud

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func TestLastRotation(t *testing.T) {
	tenant := func(phase cloudv1.RotationPhase, finished int64) *Tenant {
		return &Tenant{Status: cloudv1.TenantStatus{Rotation: &cloudv1.Rotation{Phase: phase, FinishedAt: new(time.Unix(finished, 0))}}}
	}
	tenants := []*Tenant{{}, tenant(cloudv1.RotationComplete, 20), tenant(cloudv1.RotationComplete, 10), tenant(cloudv1.RotationCanceled, 30)}
	if got := LastRotation(tenants); got.Unix() != 21 {
		t.Errorf("got %d, want the second after the last complete rotation", got.Unix())
	}
	if got := LastRotation(append(tenants, tenant(cloudv1.RotationRebooting, 0))); !got.IsZero() {
		t.Errorf("got %s during a rotation, want the zero time", got)
	}
}
