//go:build integration && soak

//soak:part backups

package atlas

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	firstKey  = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc first\n"
	secondKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPd second\n"
)

// debianIdentity waits for cloud-init to finish, and extends [sandbox.identity] with what that sets up.
func (s sandbox) debianIdentity(name string) []string {
	s.Helper()
	const script = "test -e /run/cloud-init/result.json && cut -d' ' -f2 /etc/hostname /etc/machine-id /etc/ssh/ssh_host_ed25519_key.pub"
	tick := time.Tick(5 * time.Second) // leaves the CPUs to the guests
	out := wait.Within(s, bootTimeout, "cloud-init finishes in "+name, func() (string, bool) {
		<-tick
		return s.trySSH(name, script)
	})
	return append(s.identity(name), strings.Fields(out)...)
}

func (s sandbox) awaitOnlyKey(name, key string) {
	s.Helper()
	wait.Until(s, name+" has only the key "+key, func() (string, bool) {
		keys := s.ssh(name, "cat /home/debian/.ssh/authorized_keys")
		return keys, keys == key && !s.vm(name).SSHKeysPending
	})
}

func (s sandbox) setKey(name, key string) {
	s.Helper()
	_, err := client.VirtualMachines(s.client).Patch(s.Context(), name, fmt.Appendf(nil, `{"spec":{"sshKeys":[%q]}}`, key))
	s.must(err)
	s.awaitOnlyKey(name, key)
}

func TestIdentityOfDebianCopies(t *testing.T) {
	s := startSandbox(t)
	s.createDebianImage()
	s.freehold("create vm web --image debian --memory 768Mi --disk 2Gi --stream-node --ssh-key %s --user-data %s",
		s.file("key.pub", firstKey), s.file("user-data", "#!/bin/sh\necho ran >>/runs\n"))
	identity := s.debianIdentity("web")
	s.freehold("wait vm web --for=condition=Enrolled --timeout %s", bootTimeout)
	s.freehold("create vm-backup first --vm web --wait")

	s.run("a restored VM is the same", func(s sandbox) {
		s.freehold("delete vm web")
		s.freehold("delete image debian")
		s.freehold("restore vm web --wait")
		s.compareIdentities(identity, s.debianIdentity("web"), true)
		s.awaitOnlyKey("web", firstKey)
		if runs := s.ssh("web", "cat /runs"); runs != "ran\n" {
			s.Errorf("the user data wrote %q", runs)
		}
		s.freehold("wait vm web --for=condition=Enrolled --timeout %s", bootTimeout)
	})
	s.run("a rollback does not bring back a revoked key", func(s sandbox) {
		s.freehold("create vm-snapshot first --vm web --wait")
		s.setKey("web", secondKey)
		s.freehold("rollback vm web --snapshot first --yes --wait")
		s.compareIdentities(identity, s.debianIdentity("web"), true)
		s.awaitOnlyKey("web", secondKey)
	})
	s.run("a clone is another machine", func(s sandbox) {
		s.freehold("create vm copy --backup first --ssh-key %s --wait", s.file("key.pub", secondKey))
		s.compareIdentities(identity, s.debianIdentity("copy"), false)
		s.awaitOnlyKey("copy", secondKey)
		s.ssh("copy", "journalctl -u freehold-agent | grep 'not starting'")
		s.ssh("copy", "ip address | grep -F "+s.vm("copy").MeshIPv4.String()+"/")
	})
}

func TestUEFIVariablesAreRestored(t *testing.T) {
	s := startSandbox(t)
	s.freehold("create image uefi --file %s/disk.qcow2 --firmware uefi --wait", proctest.Tool(s, "guest"))
	s.freehold("create vm a --image uefi --memory 256Mi --disk 512Mi --wait")
	// The firmware changes its variables at each boot, so they are compared while the VM is stopped.
	variables := func() []byte {
		status := s.vm("a")
		data, err := os.ReadFile(filepath.Join(s.baseDir(status.Host), "vms", status.ID, vm.FirmwareVarsFile))
		s.must(err)
		return data
	}
	boot := func() []byte {
		s.freehold("start vm a --wait")
		s.get("a", "/hostname")
		s.freehold("stop vm a --wait")
		return variables()
	}
	first := boot()
	s.freehold("create vm-snapshot first --vm a --wait")
	s.freehold("create vm-backup first --vm a --wait")
	if bytes.Equal(boot(), first) {
		t.Fatal("a boot did not change the variables")
	}
	s.freehold("migrate vm a --wait")
	s.freehold("rollback vm a --snapshot first --yes --wait")
	if !bytes.Equal(variables(), first) {
		t.Error("the rollback did not restore the variables")
	}
	s.freehold("delete vm a")
	s.freehold("restore vm a --wait")
	if !bytes.Equal(variables(), first) {
		t.Error("the backup did not restore the variables")
	}
	// The store is a log in erased flash, which one boot from the template would fill only as far as before.
	if erased := []byte{0xff}; bytes.Count(boot(), erased) >= bytes.Count(first, erased) {
		t.Error("the first launch discarded the variables")
	}
}
