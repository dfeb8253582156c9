//go:build integration && soak

//soak:part tenant-scenarios

package tofu

import (
	"fmt"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Resources created before the supervisor dies must still reach the state.
func TestTofuOutlivesSupervisor(t *testing.T) {
	w := newRealFixture(t)
	w.do(w.request(Stage{Config: w.things(map[string]tofutest.Thing{"z-0": {}})}))
	for i, things := range []map[string]tofutest.Thing{
		{"z-0": {}, "a-0": {}, "b-0": {Delay: 120000}},
		{"z-0": {}, "a-0": {}, "a-1": {}, "a-2": {}, "b-0": {Delay: 120000}},
	} {
		created := func(req Request) {
			wait.Until(w, "tofu reports the new thing", func() (map[string]bool, bool) {
				created := w.created(req.Run)
				return created, created[fmt.Sprintf("a-%d", i)]
			})
		}
		w.crash(things, false, created, true, false)
	}
	if got := w.inState(); !got["z-0"] || !got["a-0"] || !got["a-1"] {
		t.Errorf("in state: %v", got)
	}
}
