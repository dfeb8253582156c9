//go:build integration

package atlas

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// startCephSandbox starts a sandbox in which the VM "a" has its boot disk and its mounted volume "data" in Ceph.
func startCephSandbox(t *testing.T) sandbox {
	s := newSandbox(t, t.TempDir())
	s.flags = []string{"--ceph"}
	s.start()
	s.freehold("wait host/h1 host/h2 storage-pool/ceph --for=ready")
	s.freehold("create vm a %s --storage-pool ceph --failover --wait", small)
	s.freehold("create volume data --size 16Mi --storage-pool ceph --vm a --wait")
	s.guestVolume(http.MethodPut, "a", "data")
	return s
}

// cephCommand returns a command that runs the program ceph or rbd as the cluster's administrator.
func (s sandbox) cephCommand(program, format string, args ...any) *exec.Cmd {
	conf := filepath.Join(s.dir, "data/ceph", cluster.ConfigFile)
	return exec.Command(program, append(strings.Fields(fmt.Sprintf(format, args...)), "--conf", conf)...)
}

// ceph runs a cephCommand and returns its output, including any warnings.
func (s sandbox) ceph(program, format string, args ...any) string {
	s.Helper()
	return proctest.Run(s, s.cephCommand(program, format, args...))
}

// cephJSON waits until a cephCommand succeeds, and decodes its standard output into result.
// A listing fails, or logs a warning, if an image is removed while it runs.
func (s sandbox) cephJSON(result any, program, format string, args ...any) {
	s.Helper()
	var output []byte
	wait.Until(s, program+" succeeds", func() (string, bool) {
		var stderr strings.Builder
		cmd := s.cephCommand(program, format+" --format json", args...)
		cmd.Stderr = &stderr
		var err error
		output, err = cmd.Output()
		return stderr.String(), err == nil
	})
	s.must(json.Unmarshal(output, result))
}

// rbdImages returns the images and snapshots of a namespace.
func (s sandbox) rbdImages(namespace string) (images []ceph.Image) {
	s.Helper()
	s.cephJSON(&images, "rbd", "ls --long %s/%s", cluster.Pool, namespace)
	return images
}

// onlyKeysFor waits until Ceph has one user for each namespace, which works only from the given host, and no others.
func (s sandbox) onlyKeysFor(host string, namespaces ...string) {
	s.Helper()
	address := strings.TrimSpace(s.freehold("get host %s -o jsonpath={.status.registration.address}", host))
	wait.Until(s, fmt.Sprintf("only %s has keys, for %v", host, namespaces), func() (grants []string, _ bool) {
		var users struct {
			Dump []struct {
				Caps struct{ OSD string } `json:"caps"`
			} `json:"auth_dump"`
		}
		s.cephJSON(&users, "ceph", "auth ls")
		for _, user := range users.Dump {
			if strings.Contains(user.Caps.OSD, "namespace=") {
				grants = append(grants, user.Caps.OSD)
			}
		}
		lacksKey := func(namespace string) bool {
			return !slices.ContainsFunc(grants, func(g string) bool { return strings.Contains(g, namespace+" network "+address+"/") })
		}
		return grants, len(grants) == len(namespaces) && !slices.ContainsFunc(namespaces, lacksKey)
	})
}

// noLocalDisks requires that no host has a file of a boot disk or a volume.
func (s sandbox) noLocalDisks() {
	s.Helper()
	if files, _ := filepath.Glob(filepath.Join(s.baseDir("*"), "vms/*/*.qcow2")); len(files) > 0 {
		s.Errorf("the hosts have %v", files)
	}
}

// awaitEmptyPool waits until the pool has no disk, and no host has one open or a key for one.
func (s sandbox) awaitEmptyPool() {
	s.Helper()
	s.onlyKeysFor("h1")
	wait.Until(s, "the disks are erased", func() (string, bool) {
		namespaces := s.ceph("rbd", "namespace ls %s", cluster.Pool)
		return namespaces, !strings.Contains(namespaces, metalv1.VMNamespacePrefix) && !strings.Contains(namespaces, metalv1.VolumeNamespacePrefix)
	})
	if open, _ := filepath.Glob(filepath.Join(s.baseDir("*"), "shared/*")); len(open) > 0 {
		s.Errorf("the hosts have %v", open)
	}
}

func (s sandbox) awaitGuestSize(vm, volume string, mib int) {
	s.Helper()
	wait.Until(s, "the guest sees the new size", func() (string, bool) {
		sizes := s.get(vm, "/volumes")
		return sizes, strings.Contains(sizes, fmt.Sprintf("%q: %d", volume, mib))
	})
}

func TestCeph(t *testing.T) {
	s := startCephSandbox(t)
	boot, data := metalv1.VMNamespace(s.vm("a").ID), metalv1.VolumeNamespace(s.volume("data").ID)
	if images := s.rbdImages(boot); len(images) != 1 || images[0].Parent.Image != metalv1.BaseImage {
		t.Errorf("the boot disk is %+v, want a clone", images)
	}

	var snapshot diskState
	s.run("a workload runs through growth, a snapshot and a migration", func(s sandbox) {
		w := s.startWorkload("a", "data")
		bootID, source := s.get("a", "/boot-id"), s.vm("a").Host
		s.freehold("resize volume data --size 32Mi --wait")
		s.awaitGuestSize("a", "data", 32)
		snapshot = s.scramble("a", 256)
		s.freehold("create vm-snapshot first --vm a --wait")
		s.scramble("a", 128)
		s.Log(s.freehold("migrate vm a --wait"))
		w.Finish(workload.Limits{})
		if s.vm("a").Host == source || s.get("a", "/boot-id") != bootID {
			s.Error("the guest has not moved, or has rebooted")
		}
		s.noLocalDisks()
		s.onlyKeysFor(s.vm("a").Host, boot, data)
	})

	s.run("the host dies, and the VM fails over", func(s sandbox) {
		s.failOverAndReturn()
		s.converged("a")
		s.onlyKeysFor(s.vm("a").Host, boot, data)
	})

	s.run("a snapshot is rolled back, and its space is freed", func(s sandbox) {
		s.freehold("rollback vm a --snapshot first --yes --wait")
		s.checkDisks("a", snapshot)
		s.freehold("delete vm-snapshot first")
		wait.Until(s, "only the volume remains", func() ([]ceph.Image, bool) {
			images := s.rbdImages(data)
			return images, len(images) == 1 && images[0].Parent == ceph.Ref{}
		})
		s.checkDisks("a", snapshot)
	})

	s.run("a deleted VM is restored from an incremental backup", func(s sandbox) {
		s.freehold("create vm-backup full --vm a --wait")
		want := s.scramble("a", 64)
		s.freehold("create vm-backup increment --vm a --wait")
		if full, increment := s.backup("full").AddedBytes, s.backup("increment").AddedBytes; increment > full/10 {
			s.Errorf("the backups added %d and %d bytes", full, increment)
		}
		s.freehold("delete vm a")
		s.freehold("delete volume data")
		s.awaitEmptyPool()
		s.freehold("restore vm a --wait")
		s.checkDisks("a", want)
		s.noLocalDisks()
	})
}
