package launcher

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestOrphanedTPMIsKilled(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	dir := t.TempDir()
	claim, err := NewClaim(dir, 1)
	pathtest.Must(t, err)
	lock, err := claim.inherit()
	pathtest.Must(t, err)
	tpm := exec.CommandContext(t.Context(), "tail", "-f", os.DevNull)
	tpm.ExtraFiles = []*os.File{lock}
	pathtest.Must(t, tpm.Start())
	t.Cleanup(func() { _ = tpm.Wait() })
	start, err := StartTime(tpm.Process.Pid)
	claim.Holder = Holder{PID: os.Getpid(), TPMPID: tpm.Process.Pid, TPMStart: start} // QEMU's PID has been reused
	pathtest.Must(t, errors.Join(err, claim.write(), claim.Release(), lock.Close()))

	if holder, err := FindHolder(ctx, dir); holder != nil || err != nil {
		t.Errorf("FindHolder = %v, %v; want none", holder, err)
	}
}
