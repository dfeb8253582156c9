package atlas

import (
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
)

func TestRestoredVMIsNeverTainted(t *testing.T) {
	for name, vm := range map[string]*atlasv1.VirtualMachine{
		"blank":     {Metadata: meta.Metadata{Annotations: map[string]string{atlasv1.AnnotationAwaitsRestore: "back"}}},
		"recreated": {Metadata: meta.Metadata{Annotations: map[string]string{atlasv1.AnnotationID: "db-1"}}},
		"restoring": {Status: atlasv1.VirtualMachineStatus{Restore: "back"}},
		"restored":  {Status: atlasv1.VirtualMachineStatus{LastRestoreID: "back-1"}},
	} {
		if mayTaint(vm) {
			t.Errorf("a %s VM may be tainted", name)
		}
	}
	if !mayTaint(&atlasv1.VirtualMachine{}) {
		t.Error("a new VM may not be tainted")
	}
}
