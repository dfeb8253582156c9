//go:build integration && soak

//soak:part tenants

package atlas_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
)

func TestKilledApplies(t *testing.T) {
	c := newCloud(t)
	c.createTenant()
	c.awaitReady("prod-cp-0", "prod-w-0")
	scale := func(n int) func() { return func() { c.editWorkers(fmt.Sprintf(`{"count":%d}`, n)) } }

	t.Log("an address that is no longer wanted is released")
	c.killApply("reserved-addresses", scale(2), scale(1))
	c.awaitReady("prod-cp-0", "prod-w-0")

	t.Log("a VM is adopted")
	var uid string
	c.killApply("virtual-machines", scale(2), func() { uid = c.vm("prod-w-1").UID })
	c.awaitReady("prod-cp-0", "prod-w-0", "prod-w-1")
	if c.vm("prod-w-1").UID != uid {
		t.Error("the VM was created again")
	}

	t.Log("a VM that is no longer wanted is deleted")
	c.killApply("virtual-machines", scale(3), scale(2))
	c.awaitReady("prod-cp-0", "prod-w-0", "prod-w-1")

	t.Log("the tenant's deletion finds its VMs")
	c.killApply("virtual-machines", scale(3), c.deleteTenant)
	c.awaitDeletion()
	c.awaitObjects()
}

// killApply calls start, and holds the response to the creation of an object in the collection. It
// then calls meanwhile and kills the run, which has not recorded the object.
func (c *cloud) killApply(collection string, start, meanwhile func()) {
	c.t.Helper()
	var created atomic.Bool
	c.Intercept(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Method != http.MethodPost || r.URL.Path != "/api/v1/"+collection {
			next.ServeHTTP(w, r)
			return
		}
		next.ServeHTTP(httptest.NewRecorder(), r)
		created.Store(true)
		<-r.Context().Done()
	})
	start()
	c.until("a request to create "+collection, func() (any, bool) { return nil, created.Load() })
	var pids []int
	for _, dir := range must(filepath.Glob("/proc/[0-9]*")) {
		if cwd, _ := os.Readlink(dir + "/cwd"); strings.HasPrefix(cwd, c.data+"/") {
			pids = append(pids, must(strconv.Atoi(filepath.Base(dir))))
		}
	}
	for _, pid := range pids {
		syscall.Kill(pid, syscall.SIGSTOP)
	}
	meanwhile()
	c.Intercept(nil)
	for _, pid := range pids {
		syscall.Kill(pid, syscall.SIGKILL)
	}
}
