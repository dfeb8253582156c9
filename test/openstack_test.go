//go:build integration

package test

import (
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/test/openstack"
)

// stack is a server with a simulated OpenStack cloud.
type stack struct {
	*server
	cloud *openstack.Cloud
}

func startStack(t *testing.T) *stack {
	t.Helper()
	mirror := proctest.Tool(t, "openstack")
	cloud, err := openstack.New()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cloud.Close)
	s := &stack{cloud: cloud, server: &server{dir: t.TempDir(), args: []string{"--provider-mirror", mirror}, env: cloud.Env()}}
	s.boot(t)
	t.Cleanup(func() { s.killRuns(t) })
	return s
}

// create creates a tenant on OpenStack, without a control plane endpoint.
func (s *stack) create(t *testing.T, name string, controlPlanes, workers int) {
	t.Helper()
	s.want(http.StatusCreated, "POST", "/api/v1/tenants",
		fmt.Sprintf(`{"metadata":{"name":%q},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`, name))
	for role, count := range map[string]int{"controlplane": controlPlanes, "worker": workers} {
		if count > 0 {
			s.want(http.StatusCreated, "POST", "/api/v1/tenants/"+name+"/node-groups", fmt.Sprintf(
				`{"metadata":{"name":"%c","labels":{"rezuscloud.io/role":%q}},"spec":{"count":%d,"providerClass":"openstack","providerConfig":{"image":%q,"flavor":%q,"network":%q,"securityGroups":[%q]}}}`,
				role[0], role, count, openstack.Image, openstack.Flavor, openstack.Network, openstack.SecurityGroup))
		}
	}
}

func (s *stack) scale(t *testing.T, tenant, group string, count int) {
	t.Helper()
	s.change(t, "/api/v1/tenants/"+tenant+"/node-groups/"+group, func(spec map[string]any) { spec["count"] = count })
}

func (s *stack) wantServers(t *testing.T, names ...string) {
	t.Helper()
	if got := s.cloud.Servers(); strings.Join(got, " ") != strings.Join(names, " ") {
		t.Errorf("servers %v, want %v", got, names)
	}
	if got := s.cloud.Ports(); got != len(names) {
		t.Errorf("%d ports for %d servers", got, len(names))
	}
	if unknown := s.cloud.Unknown(); len(unknown) > 0 {
		t.Errorf("requests that the simulated cloud does not implement: %v", unknown)
	}
}

// killRuns sends SIGKILL to every process whose working directory is in the server's data
// directory.
func (s *stack) killRuns(t *testing.T) {
	t.Helper()
	procs, err := filepath.Glob("/proc/[0-9]*")
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range procs {
		if cwd, err := os.Readlink(filepath.Join(p, "cwd")); err != nil || !strings.HasPrefix(cwd, s.dir+"/") {
			continue
		}
		if pid, err := strconv.Atoi(filepath.Base(p)); err == nil {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	}
}

func TestOpenStackTenantLifecycle(t *testing.T) {
	t.Parallel()
	s := startStack(t)
	s.create(t, "prod", 1, 1)
	s.untilActive(t, "prod", 2)
	s.wantServers(t, "prod-c-0", "prod-w-0")
	s.want(http.StatusCreated, "POST", "/api/v1/tenants/prod/patches",
		`{"metadata":{"name":"gpu"},"spec":{"targetMachine":"w-1","patch":"machine: {nodeLabels: {gpu: present}}"}}`)
	s.scale(t, "prod", "w", 2)
	s.untilActive(t, "prod", 3)
	if !strings.Contains(s.cloud.UserData("prod-w-1"), "gpu: present") {
		t.Error("the new instance booted without its patch")
	}
	s.scale(t, "prod", "w", 1)
	s.untilActive(t, "prod", 2)
	s.wantServers(t, "prod-c-0", "prod-w-0")

	s.want(http.StatusOK, "DELETE", "/api/v1/tenants/prod", "")
	s.untilGone(t, "prod")
	s.wantServers(t)
	if n := s.want(http.StatusOK, "GET", "/api/v1/machines", "").num("total"); n != 0 {
		t.Errorf("%d machines remain after their instances were deleted", n)
	}
	err := filepath.WalkDir(s.dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return nil //nolint:nilerr // Files can disappear during the walk.
		}
		if text, _ := os.ReadFile(path); strings.Contains(string(text), "that no log may show") {
			t.Errorf("%s has the cloud's password", path)
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}
