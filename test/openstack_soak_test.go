//go:build integration && soak

//soak:part openstack

package test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/test/openstack"
)

func TestUntrackedInstanceIsImported(t *testing.T) {
	t.Parallel()
	for _, wanted := range []bool{true, false} {
		t.Run(fmt.Sprintf("wanted=%v", wanted), func(t *testing.T) {
			s := startStack(t)
			s.cloud.Hold()
			s.create(t, "prod", 1, 0)
			wait.Until(t, "a server", func() (string, bool) {
				return s.want(http.StatusOK, "GET", "/api/v1/tenants/prod", "").json(), s.cloud.Booted() == 1
			})
			s.Kill()
			s.killRuns(t)
			s.cloud.Release()
			s.boot(t)
			if wanted {
				s.untilActive(t, "prod", 1)
				s.wantServers(t, "prod-c-0")
			}
			s.want(http.StatusOK, "DELETE", "/api/v1/tenants/prod", "")
			s.untilGone(t, "prod")
			s.wantServers(t)
			if n := s.cloud.Booted(); n != 1 {
				t.Errorf("%d instances were created, want 1", n)
			}
		})
	}
}

func TestControlPlaneOnOpenStackShrinksOneByOne(t *testing.T) {
	t.Parallel()
	s := startStack(t)
	s.cloud.Fail(1) // One instance fails to build and is replaced.
	s.create(t, "prod", 3, 0)
	s.untilActive(t, "prod", 3)
	if n := s.cloud.Booted(); n != 4 {
		t.Errorf("%d instances were created, want 4", n)
	}
	s.scale(t, "prod", "c", 1)
	s.untilActive(t, "prod", 1)
	s.wantServers(t, "prod-c-0")
}

func TestInstancesAreReplacedOnRequest(t *testing.T) {
	t.Parallel()
	s := startStack(t)
	s.create(t, "prod", 1, 2)
	s.untilActive(t, "prod", 3)
	const workers = "/api/v1/tenants/prod/node-groups/w"
	s.change(t, workers, func(spec map[string]any) { spec["providerConfig"].(map[string]any)["flavor"] = openstack.LargeFlavor })
	s.scale(t, "prod", "w", 3)
	s.untilActive(t, "prod", 4)
	small, large := openstack.Flavor, openstack.LargeFlavor
	if got := strings.Join(s.cloud.Flavors(), " "); got != strings.Join([]string{small, small, small, large}, " ") {
		t.Errorf("flavors %s; want the new flavor only on the new instance", got)
	}
	wait.Until(t, "annotate", func() (string, bool) {
		o := s.want(http.StatusOK, "GET", workers, "")
		o["metadata"].(map[string]any)["annotations"] = map[string]any{"rezuscloud.io/replace-machines": "true"}
		if status, data := s.call("PUT", workers, o.json()); status != http.StatusOK {
			return string(data), false
		}
		return "", true
	})
	wait.Until(t, "all workers are large", func() (string, bool) {
		if got := strings.Join(s.cloud.Flavors(), " "); got != strings.Join([]string{small, large, large, large}, " ") {
			return got, false
		}
		return "", true
	})
	s.untilActive(t, "prod", 4)

	// A machine that is deleted through the API is replaced.
	list := s.want(http.StatusOK, "GET", "/api/v1/tenants/prod/machines?labelSelector=rezuscloud.io/role%3Dworker", "").items()
	gone := list[0].str("metadata.name")
	booted := s.cloud.Booted()
	s.want(http.StatusOK, "DELETE", "/api/v1/tenants/prod/machines/"+gone, "")
	wait.Until(t, "another server", func() (string, bool) {
		if status, data := s.call("GET", "/api/v1/machines/"+gone, ""); status != http.StatusNotFound || s.cloud.Booted() != booted+1 {
			return string(data), false
		}
		return "", true
	})
	s.untilActive(t, "prod", 4)
}

// Instances are deleted directly in OpenStack. The server must notice and recreate them.
func TestExternallyDeletedInstanceIsRecreated(t *testing.T) {
	t.Parallel()
	s := startStack(t)
	s.create(t, "prod", 3, 1)
	s.untilActive(t, "prod", 4)
	s.cloud.Delete("prod-w-0")
	s.cloud.Delete("prod-c-1")
	wait.Until(t, "two replacement instances", func() (string, bool) {
		if n := s.cloud.Booted(); n != 6 {
			return fmt.Sprintf("%d were created", n), false
		}
		return "", true
	})
	s.untilActive(t, "prod", 4)
	s.wantServers(t, "prod-c-0", "prod-c-1", "prod-c-2", "prod-w-0")
}

// The OpenTofu state in a backup still has an instance that was destroyed later.
func TestRestoredServerDoesNotRecreateAnInstance(t *testing.T) {
	t.Parallel()
	s := startStack(t)
	s.create(t, "prod", 1, 2)
	s.untilActive(t, "prod", 3)
	s.untilReady(t, "prod")
	file := filepath.Join(t.TempDir(), "freehold.backup")
	run(t, "backup", file, "--data", s.dir)
	s.scale(t, "prod", "w", 1)
	s.untilActive(t, "prod", 2)
	s.untilReady(t, "prod")
	s.wantServers(t, "prod-c-0", "prod-w-0")
	s.Kill()
	s.killRuns(t)

	s.dir = filepath.Join(t.TempDir(), "data")
	run(t, "restore", file, "--data", s.dir)
	s.boot(t)
	const difference = "/api/v1/differences/tenant-prod"
	// The instance may only be stopped, so the operator has to confirm that it is gone.
	forceRemedy := regexp.MustCompile(`w-1 \([^"]*"freehold delete machine (\S+) --force`)
	machine := wait.Until(t, "accepting is refused", func() (string, bool) {
		_, data := s.call("GET", difference, "")
		if match := forceRemedy.FindSubmatch(data); match != nil {
			return string(match[1]), true
		}
		return string(data), false
	})
	s.want(http.StatusOK, "DELETE", "/api/v1/tenants/prod/machines/"+machine+"?force=true", "")
	// A finding that changes discards its resolution, so accept until the difference is gone.
	wait.Until(t, "the difference is accepted", func() (string, bool) {
		status, data := s.call("GET", difference, "")
		var d object
		if status == http.StatusOK && json.Unmarshal(data, &d) == nil && d.str("spec.resolution") == "" {
			d["spec"] = map[string]any{"resolution": "Accept"}
			s.call("PUT", difference, d.json())
		}
		return string(data), status == http.StatusNotFound
	})
	s.untilActive(t, "prod", 2)
	s.untilReady(t, "prod")
	s.wantServers(t, "prod-c-0", "prod-w-0")
	if n := s.cloud.Booted(); n != 3 {
		t.Errorf("%d instances were created, want 3", n)
	}
}
