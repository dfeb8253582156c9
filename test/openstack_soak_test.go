//go:build integration && soak

//soak:part openstack

package test

import (
	"fmt"
	"net/http"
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
