package atlas_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
)

func isManifest(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, "/manifest") }

// loseRequests keeps the matching requests from reaching any host.
func (h *history) loseRequests(match func(*http.Request) bool) {
	for _, host := range h.Hosts() {
		host.Intercept(func(r *http.Request) atlastest.Fault {
			if match(r) {
				return atlastest.LoseRequest
			}
			return atlastest.NoFault
		})
	}
}

func (h *history) deliverRequests() { h.loseRequests(func(*http.Request) bool { return false }) }

func TestChangeWhoseManifestWasLostMayBeWithdrawn(t *testing.T) {
	for name, hasManifest := range map[string]bool{"later manifest": true, "first manifest": false} {
		t.Run(name, func(t *testing.T) {
			inHistory(t, func(_ *testing.T, h *history) {
				if hasManifest {
					h.create("web")
				}
				h.loseRequests(isManifest)
				if !hasManifest {
					h.must(h.tryCreate("web"))
					h.says("web", "did not respond")
				}
				h.edit("web", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
				<-time.After(10 * time.Second)

				h.restore(h.backUp(), h.markRestored, h.deliverRequests)
				h.finding(stored("web"), "may have been withdrawn", "spec.power")
				h.resolve(stored("web"), meta.ResolutionAccept)
				h.ready("web")
				h.undisturbed(0)
			})
		})
	}
}

func TestChangeOfWhichOnlyTheManifestArrivedMayBeWithdrawn(t *testing.T) {
	for field, change := range map[string]func(*vmSpec){
		"spec.power":            func(s *vmSpec) { s.Power = atlasv1.PowerStopped },
		"spec.restarts":         func(s *vmSpec) { s.Restarts++ },
		"spec.sshKeys":          func(s *vmSpec) { s.SSHKeys = nil },
		"spec.diskMiB":          func(s *vmSpec) { s.DiskMiB *= 2 },
		"spec.network.egress":   func(s *vmSpec) { s.Network.Egress = "none" },
		"spec.network.firewall": func(s *vmSpec) { s.Network.Firewall = &atlasv1.Firewall{} },
	} {
		for _, resolution := range []meta.Resolution{meta.ResolutionAccept, meta.ResolutionEnforce} {
			t.Run(field+"/"+string(resolution), func(t *testing.T) {
				inHistory(t, func(t *testing.T, h *history) {
					web := h.create("web", func(vm *atlasv1.VirtualMachine) { vm.Spec.SSHKeys = []string{sshKey} })
					original := h.onHost(web).Desired
					h.loseRequests(func(r *http.Request) bool {
						return r.Method != http.MethodGet && strings.Contains(r.URL.Path, web.Status.ID) && !isManifest(r)
					})
					h.edit("web", func(vm *atlas.VM) { change(&vm.Spec) })
					h.says("web", "did not respond")

					h.restore(h.backUp(), h.markRestored, h.deliverRequests)
					if f := h.finding(stored("web"), "may have been withdrawn", field); len(f.Fields) != 1 || len(f.Accept.Consequences) > 0 {
						t.Errorf("the finding is %+v", f)
					}
					h.resolve(stored("web"), resolution)
					<-time.After(10 * time.Second)
					got := h.onHost(h.ready("web")).Desired
					if resource.EqualJSON(got, original) != (resolution == meta.ResolutionAccept) {
						t.Errorf("the host had %+v\nand now has %+v", original, got)
					}
				})
			})
		}
	}
}

func TestRestartThatServedSeveralRequestsIsNoDifference(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		h.create("web")
		h.stop()
		h.edit("web", func(vm *atlas.VM) { vm.Spec.Restarts = 2 })
		backup := h.backUp()
		h.start()
		h.ready("web")

		h.restore(backup, h.markRestored)
		h.undisturbed(0)
	})
}
