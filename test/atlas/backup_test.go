//go:build integration

package atlas

import (
	"fmt"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// ssh runs a script in a guest until it succeeds, and returns its output.
func (s sandbox) ssh(vm, script string) string {
	s.Helper()
	return wait.Until(s, vm+" runs "+script, func() (string, bool) { return s.trySSH(vm, script) })
}

// trySSH returns the standard output of a script or, if it fails, its standard error.
func (s sandbox) trySSH(vm, script string) (output string, ok bool) {
	var stderr strings.Builder
	cmd := s.command("freehold", "ssh", vm, script)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return fmt.Sprintf("%v: %s", err, &stderr), false
	}
	return string(out), true
}

func (s sandbox) backup(name string) atlasv1.VMBackupStatus {
	s.Helper()
	backup, err := client.VMBackups(s.client).Get(s.Context(), name)
	s.must(err)
	return backup.Status
}

// payloads are files on the boot disk and on the volume "data".
const payloads = "/payload /run/volumes/data/payload"

// diskState is what a copy of a VM must contain: exactly the payloads, and at least the records.
type diskState struct{ digests, records string }

// scramble overwrites the start of both payloads with random data.
func (s sandbox) scramble(vm string, kib int) diskState {
	s.Helper()
	records := s.records(vm, "data") // also mounts the volume
	const script = "set -e; for f in %s; do dd if=/dev/urandom of=$f bs=64k count=%d conv=notrunc,fsync 2>/dev/null; md5sum $f; done"
	return diskState{s.ssh(vm, fmt.Sprintf(script, payloads, kib/64)), records}
}

func (s sandbox) checkDisks(vm string, want diskState) {
	s.Helper()
	s.checkRecords(vm, "data", want.records)
	if got := s.ssh(vm, "md5sum "+payloads); got != want.digests {
		s.Fatalf("%s has the payloads\n%swant\n%s", vm, got, want.digests)
	}
}

// identity returns a VM's addresses, followed by the MAC address and UUID that its guest sees.
func (s sandbox) identity(vm string) []string {
	s.Helper()
	status := s.vm(vm)
	inGuest := s.ssh(vm, "cat /sys/class/net/eth0/address /sys/class/dmi/id/product_uuid")
	return append([]string{status.PublicIPv4.String(), status.MeshIPv4.String()}, strings.Fields(inGuest)...)
}

// compareIdentities requires that all parts of two identities are the same, or that none is.
func (s sandbox) compareIdentities(original, copied []string, same bool) {
	s.Helper()
	for i := range original {
		if len(copied) != len(original) || (original[i] == copied[i]) != same {
			s.Fatalf("want same=%t for each part of the identities\n%q\n%q", same, original, copied)
		}
	}
}

// backUpAndRestore backs up the VM a twice, deletes it and its volume, and restores them.
func (s sandbox) backUpAndRestore() {
	w := s.startWorkload("a", "data")
	s.freehold("create vm-backup full --vm a --wait")
	want, identity := s.scramble("a", 64), s.identity("a")
	s.freehold("create vm-backup increment --vm a --wait")
	w.Finish(workload.Limits{})
	full, increment := s.backup("full").AddedBytes, s.backup("increment").AddedBytes
	s.Logf("the backups added %d and %d bytes", full, increment)
	if increment > full/10 {
		s.Error("the second backup is not small")
	}

	s.freehold("delete vm-backup full")
	s.freehold("delete vm a")
	s.freehold("delete volume data")
	s.freehold("restore vm a --wait")
	s.checkDisks("a", want)
	s.compareIdentities(identity, s.identity("a"), true)
	s.get("b", s.meshRequest("a"))
	s.freehold("delete vm-backup increment")
}
