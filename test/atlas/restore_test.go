//go:build integration

package atlas

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// replaceServer kills the server, which leaves the guests running, and starts another with the files in
// dir. If dir is empty, the new server is a new installation. It returns a workload that has been
// writing to the named VM since before the kill.
func (s sandbox) replaceServer(dir, vm string) *workload.Client {
	s.Helper()
	var api atomic.Pointer[client.Client]
	api.Store(s.client)
	w := workload.Start(s, workload.HTTP{URL: "http://" + s.vm(vm).PublicIPv4.String()}, func(ctx context.Context) (bool, error) {
		current, err := client.VirtualMachines(api.Load()).Get(ctx, vm)
		return err == nil && readyCondition(current.Status.Readiness).Status == meta.ConditionTrue, err
	})
	s.server.Kill()

	data := filepath.Join(s.dir, "data")
	old, err := os.ReadDir(data)
	s.must(err)
	for _, e := range old {
		// The hosts and Ceph are other machines, and a restored server gets its blob store back separately.
		keep := e.Name() == "hosts" || e.Name() == "ceph" || (e.Name() == "blobs" && dir != "")
		if !keep {
			s.must(os.RemoveAll(filepath.Join(data, e.Name())))
		}
	}
	if dir != "" {
		s.must(os.CopyFS(data, os.DirFS(dir)))
		s.must(os.Chmod(filepath.Join(data, "root.key"), 0o600))
	}
	s.start()
	api.Store(s.client)
	return w
}

// acceptAll waits until the differences that can be accepted are those of the named VMs, and accepts them.
func (s sandbox) acceptAll(vms ...string) {
	s.Helper()
	wait.Until(s, "the differences are found", func() ([]meta.Difference, bool) {
		list, err := client.Differences(s.client).List(s.Context(), client.ListOptions{})
		s.must(err)
		acceptable := 0
		for _, d := range list.Items {
			if d.Status.Object.Kind == "VirtualMachine" && d.Status.Accept.Refusal == "" {
				acceptable++
			}
		}
		return list.Items, acceptable == len(vms)
	})
	s.Log(s.freehold("accept --all --yes"))
	s.freehold("wait vm/%s --for=ready", strings.Join(vms, " vm/"))
}

// restoreAndAdopt backs the server up while the VM b is stopped, starts b, creates another VM, and
// restores the backup.
func (s sandbox) restoreAndAdopt() {
	backup, restored := filepath.Join(s.dir, "backup"), filepath.Join(s.dir, "restored")
	s.freehold("backup %s --data %s", backup, filepath.Join(s.dir, "data"))
	s.freehold("start vm b --wait")
	s.freehold("create vm later %s --wait", small)
	before := s.vm("later")
	boots := map[string]string{"b": s.get("b", "/boot-id"), "later": s.get("later", "/boot-id")}

	s.freehold("restore %s --data %s", backup, restored)
	w := s.replaceServer(restored, "b")
	wait.Until(s, "b is held", func() (meta.Condition, bool) {
		c := readyCondition(s.vm("b").Readiness)
		return c, c.Reason == "Differs"
	})
	w.AwaitWrite()
	s.acceptAll("b", "later")
	if after := s.vm("later"); after.ID != before.ID || after.MeshIPv4 != before.MeshIPv4 || after.PublicIPv4 != before.PublicIPv4 {
		s.Errorf("before the restore: %+v\nafter it: %+v", before, after)
	}
	s.get("b", s.meshRequest("later"))
	w.Finish(workload.Limits{})
	for name, boot := range boots {
		if s.get(name, "/boot-id") != boot {
			s.Errorf("%s rebooted", name)
		}
	}
	s.freehold("delete vm later")
}
