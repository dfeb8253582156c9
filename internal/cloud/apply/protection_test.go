package apply

import (
	"errors"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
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
