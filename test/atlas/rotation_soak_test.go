//go:build integration && soak

//soak:part backups

package atlas

import (
	"context"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/workload"
)

func TestVMsAndBackupsOutliveTheRootKey(t *testing.T) {
	s := startSandbox(t)
	s.createTwoDiskVM()
	before := s.scramble("a", 64)
	s.freehold("create vm-backup before --vm a --wait")
	boot := s.get("a", "/boot-id")

	w := workload.Start(s, workload.HTTP{URL: "http://" + s.vm("a").PublicIPv4.String()}, func(context.Context) (bool, error) { return true, nil })
	s.server.Kill()
	s.Log(s.freehold("rotate root-key --data %s", filepath.Join(s.dir, "data")))
	s.start()
	s.freehold("wait host/h1 host/h2 vm/a --for=ready")
	s.freehold("migrate vm a --wait") // its grant is signed with a new key, like the console's token
	s.shell("answer=42", "echo answer=$((6*7))", "a")
	w.Finish(workload.Limits{})
	if s.get("a", "/boot-id") != boot {
		s.Error("the guest rebooted")
	}

	after := s.scramble("a", 64)
	s.freehold("create vm-backup after --vm a --wait")
	for name, want := range map[string]diskState{"before": before, "after": after} {
		s.freehold("create vm %s --backup %s --wait", name, name)
		s.checkDisks(name, want)
	}
}
