package apply

import (
	"errors"
	"fmt"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestCheckProtection(t *testing.T) {
	m := &cloud.Machine{}
	m.Labels = map[string]string{cloudv1.LabelNodeGroup: "w"}
	for _, test := range []struct {
		protected, change string
		refused           bool
	}{
		{"true", `vm.w["w-1"] (replace)`, true},
		{"true", `vm.w["w-10"] (replace)`, false},
		{"false", `vm.w["w-1"] (replace)`, false},
	} {
		m.Annotations = map[string]string{cloudv1.AnnotationSlot: "1", meta.AnnotationProtected: test.protected}
		if err := checkProtection([]*cloud.Machine{m}, []string{test.change}); errors.Is(err, cloud.ErrRefused) != test.refused {
			t.Errorf("%+v: error = %v", test, err)
		}
	}
}

func TestProtectionRevokesApproval(t *testing.T) {
	db := testkit.Store(t, cloud.Kinds()...)
	for slot, protected := range []bool{false, true} {
		m := &cloud.Machine{}
		m.Name = fmt.Sprint("m", slot)
		m.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelNodeGroup: "w"}
		m.Annotations = map[string]string{cloudv1.AnnotationSlot: fmt.Sprint(slot), meta.AnnotationProtected: fmt.Sprint(protected)}
		rec := &Record{Approval: &cloudv1.Approval{Plan: "p"}, Last: &RunResult{Blocked: []string{fmt.Sprintf(`vm.w["w-%d"] (replace)`, slot)}}}
		err := db.Update(t.Context(), func(tx store.Tx) error {
			return errors.Join(cloud.Machines.Create(tx, m), revokeApproval(tx, "prod", rec))
		})
		if err != nil || rec.Approves("p") == protected {
			t.Errorf("protected: %t; error = %v, approval = %+v", protected, err, rec.Approval)
		}
	}
}
