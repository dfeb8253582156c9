package atlas_test

import (
	"strconv"
	"testing"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestDeletionResumesSoonAfterABriefOutage(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("web", pinned("h2"))
		h.Host("h2").SetDown(true)
		h.delete("web")
		for i := range 20 { // Each change causes another failed call.
			h.edit("web", func(vm *atlas.VM) { vm.Annotations = map[string]string{"change": strconv.Itoa(i)} })
			<-time.After(50 * time.Millisecond)
		}
		<-time.After(3 * time.Second)
		h.Host("h2").SetDown(false)
		wait.Within(t, 6*time.Second, "the VM is gone", func() (*atlas.VM, bool) {
			vm := h.vm("web")
			return vm, vm == nil
		})
	})
}
