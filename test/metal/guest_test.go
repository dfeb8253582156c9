//go:build integration

package metal

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestKeysAndMetadataChangeInARunningGuest(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	const ada = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"
	const grace = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHUKlWrqN9gFQ6vuGHHWnT8RjJIXALLdhTbqCUFzbgSW grace"
	spec := h.spec(address)
	spec["ssh_keys"], spec["metadata"] = []string{ada}, map[string]string{"role": "web"}
	h.call(http.StatusAccepted, http.MethodPut, vm("web"), spec)
	h.settled("web")
	r.bootID(address)

	keys := func(want string) {
		t.Helper()
		wait.NoError(t, "the guest has the keys "+want, func() error {
			got, err := r.guestPage(address, "/keys")
			if err == nil && got != want {
				err = fmt.Errorf("it has %q", got)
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

	// put is answered with 202 where the guest takes longer than two seconds, which a machine with other work may need.
	put := func(path string, body any) (status int) {
		t.Helper()
		wait.NoError(t, "the guest has it in time", func() error {
			a, err := h.try(http.MethodPut, vm("web")+path, body)
			if err != nil {
				return err
			}
			if status = a.status; status != http.StatusOK {
				return fmt.Errorf("%d %s", status, a.text)
			}
			return nil
		})
		return status
	}
	put("/ssh-keys", map[string]any{"ssh_keys": []string{grace, ada}})
	// 200: it has them, and nobody has to wait.
	if got, err := r.guestPage(address, "/keys"); err != nil || got != grace+"\n"+ada {
		t.Errorf("answered with 200, the guest has the keys %q, %v", got, err)
	}
	put("/metadata", map[string]any{"metadata": map[string]string{"role": "database", "tier": "1"}})
	metadata(map[string]string{"role": "database", "tier": "1"})
	put("/ssh-keys", map[string]any{"ssh_keys": []string{}})
	keys("")
	h.settled("web")

	h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/power", map[string]any{"state": "stopped"})
	h.settled("web")
	h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/ssh-keys", map[string]any{"ssh_keys": []string{grace}})
	h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/metadata", map[string]any{"metadata": map[string]string{"role": "none"}})
	h.settled("web")
	h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/power", map[string]any{"state": "running"})
	h.settled("web")
	keys(grace)
	metadata(map[string]string{"role": "none"})
}
