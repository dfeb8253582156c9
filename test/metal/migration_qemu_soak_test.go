//go:build integration && soak

//soak:part migration-faults

package metal

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestMigrationKeepsQEMUsReason(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	p.boot(p.a.spec(p.address))
	journal := p.journalAfter(0)

	const name = "qemu-system-x86_64"
	qemu, err := exec.LookPath(name)
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("", "qemu") // unlike t.TempDir, in a directory that the VM's user can traverse
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	script := fmt.Sprintf("#!/bin/sh\nexec %s \"$@\" -global virtio-net-device.mrg_rxbuf=off -global virtio-net-device.ctrl_mac_addr=off\n", qemu)
	if err := os.WriteFile(filepath.Join(dir, name), []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	p.b.stop()
	p.b.env = append(p.b.env, "PATH="+dir+":"+os.Getenv("PATH"))
	p.b.start()

	m := p.b.migrate("m-1", from(p.a, metalv1.MigrationLive), metalv1.MigrationFailed)
	t.Log(m.Error.Message)
	if text := m.Error.Message; !strings.Contains(text, "Features") || !strings.Contains(text, "virtio-net") || strings.Contains(text, p.b.base) {
		t.Errorf("want QEMU's reason without host paths: %s", toJSON(m))
	}
	p.checkOwner(p.a)
	p.checkJournal(journal)
}
