package ceph

import (
	"os/exec"
	"runtime"
	"syscall"
)

// runChild runs a command that dies with this process. Otherwise it could take effect long after its deadline.
func runChild(cmd *exec.Cmd) error {
	// Pdeathsig fires when the parent thread exits, so keep the thread alive.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd.Run()
}
