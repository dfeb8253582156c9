package cli

import (
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestEnforceDeletesUnknownVMWithItsVolume(t *testing.T) {
	// A shared volume that is kept has passed to h2, which makes the one on h1 a second copy.
	for pool, deleted := range map[string]string{"ceph": "vm/db", "local": "vm/db volume/data"} {
		t.Run(pool, func(t *testing.T) {
			withCeph(t, func(t *testing.T, s *shell, r *atlastest.Region) {
				s.okLine("create vm db --image debian --wait --storage-pool " + pool)
				s.okLine("create volume data --size 16Mi --vm db --wait --storage-pool " + pool)
				host, vmID := onHost(r, "db")
				host.SetPower(atlastest.Off)
				<-time.After(time.Minute)
				s.okLine("delete host h1 --force --yes")
				for object := range strings.FieldsSeq(deleted) {
					s.ok("delete", object)
				}
				<-time.After(time.Minute)
				host.SetPower(atlastest.On)
				r.Rejoin("h1")
				names := wait.Within(t, 2*time.Minute, "the VM and the volume differ", func() ([]string, bool) {
					names := strings.Fields(s.okLine("get differences -o name"))
					return names, len(names) == 2
				})

				has(t, s.fails("enforce", names[1]), "VM "+vmID+" holds the volume")
				has(t, s.okLine("enforce --all --dry-run"), "VirtualMachine "+vmID, "delete Volume h1/data-")
				s.okLine("enforce --all")
				wait.Until(t, "the host has neither", func() ([]metalv1.Volume, bool) {
					return host.Volumes(), host.VM(vmID) == nil && len(host.Volumes()) == 0
				})
			})
		})
	}
}
