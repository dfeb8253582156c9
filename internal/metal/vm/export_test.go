package vm_test

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/vm"
)

func TestParseExport(t *testing.T) {
	current, err := json.Marshal(vm.ExportOf(&vm.Record{Spec: vm.Desired{Generation: 7}}))
	if err != nil {
		t.Fatal(err)
	}
	if e, err := vm.ParseExport(current); err != nil || e.Spec.Generation != 7 {
		t.Errorf("ParseExport(%s) = %+v, %v", current, e, err)
	}
	for data, want := range map[string]string{
		`{"uid":"a"}`:             "migration format 1",
		`{"version":6,"spec":[]}`: "migration format 6",
		`{"version":5,"gpus":1}`:  `unknown field "gpus"`,
		`{`:                       "cannot read",
	} {
		if _, err := vm.ParseExport([]byte(data)); !errors.Is(err, vm.ErrConflict) || !strings.Contains(err.Error(), want) {
			t.Errorf("ParseExport(%s) = %v, want a conflict with %q", data, err, want)
		}
	}
}
