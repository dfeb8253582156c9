//go:build integration

package metal

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestUpdateKeysAndMetadata(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	const ada = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"
	const grace = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHUKlWrqN9gFQ6vuGHHWnT8RjJIXALLdhTbqCUFzbgSW grace"
	spec := h.spec(address)
	spec.SSHKeys, spec.Metadata = []string{ada}, map[string]string{"role": "web"}
	h.create("web", spec)
	h.waitConverged("web")
	r.bootID(address)

	keys := func(want string) {
		t.Helper()
		wait.NoError(t, "the guest has the keys "+want, func() error {
			got, err := r.guestPage(address, "/keys")
			if err == nil && got != want {
				err = fmt.Errorf("got %q", got)
			}
			return err
		})
	}
	metadata := func(want map[string]string) {
		t.Helper()
		wait.NoError(t, fmt.Sprint("the guest has read ", want), func() error {
			page, err := r.guestPage(address, "/metadata")
			if err != nil {
				return err
			}
			var read struct{ Metadata map[string]string }
			if err := json.Unmarshal([]byte(page), &read); err != nil || !maps.Equal(read.Metadata, want) {
				return fmt.Errorf("%s %w", page, err)
			}
			return nil
		})
	}
	keys(ada)
	metadata(map[string]string{"role": "web"})

	// put retries until it gets 200. On a busy machine, the guest can miss the two-second timeout.
	put := func(path string, body any) (status int) {
		t.Helper()
		wait.NoError(t, "the guest acknowledges the update", func() error {
			a, err := h.try(http.MethodPut, vmPath("web")+path, body)
			if err != nil {
				return err
			}
			if status = a.Status; status != http.StatusOK {
				return fmt.Errorf("%d %s", status, a.Body)
			}
			return nil
		})
		return status
	}
	put("/ssh-keys", map[string]any{"ssh_keys": []string{grace, ada}})
	// A 200 response guarantees that the guest already has the keys.
	if got, err := r.guestPage(address, "/keys"); err != nil || got != grace+"\n"+ada {
		t.Errorf("guest keys after a 200 response = %q, %v", got, err)
	}
	put("/metadata", map[string]any{"metadata": map[string]string{"role": "database", "tier": "1"}})
	metadata(map[string]string{"role": "database", "tier": "1"})
	put("/ssh-keys", map[string]any{"ssh_keys": []string{}})
	keys("")
	h.waitConverged("web")

	h.setPower("web", metalv1.PowerStopped)
	h.waitConverged("web")
	h.call(http.StatusAccepted, http.MethodPut, vmPath("web")+"/ssh-keys", map[string]any{"ssh_keys": []string{grace}})
	h.call(http.StatusAccepted, http.MethodPut, vmPath("web")+"/metadata", map[string]any{"metadata": map[string]string{"role": "none"}})
	h.waitConverged("web")
	h.setPower("web", metalv1.PowerRunning)
	h.waitConverged("web")
	keys(grace)
	if h.waitConverged("web").Observed.SSHKeysPending {
		t.Error("the keys are still pending")
	}
	metadata(map[string]string{"role": "none"})
}
