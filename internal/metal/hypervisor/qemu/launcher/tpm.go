package launcher

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	// TPMFD is QEMU's connection to swtpm.
	TPMFD = LockFD - 1
	// lifelineFD is QEMU's end of the pipe that ties it to swtpm.
	lifelineFD = LockFD - 2
)

// TPM describes the emulator of a VM's TPM.
type TPM struct {
	// Binary is the path of swtpm. Dir has its state.
	Binary string `json:"binary"`
	Dir    string `json:"dir"`
}

// Configure makes cmd, a command for t.Binary, run as a VM's user and without a network. It returns the control
// connection. The caller must close that and cmd.ExtraFiles.
func (t TPM) Configure(cmd *exec.Cmd, uid, gid int) (control *os.File, err error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("create the control connection: %w", err)
	}
	// The directory is relative because swtpm's options cannot contain commas.
	cmd.Args = append(cmd.Args, "socket", "--tpm2", "--tpmstate", "dir=.,mode=0600", "--ctrl", "type=unixio,clientfd=3")
	cmd.Dir = t.Dir
	cmd.Env = []string{"LANG=C"}
	cmd.ExtraFiles = []*os.File{os.NewFile(uintptr(fds[0]), "swtpm")}
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)},
		Cloneflags: unix.CLONE_NEWNET,
	}
	return os.NewFile(uintptr(fds[1]), "control"), nil
}

// startTPM starts swtpm. It must run before any descriptor is passed to QEMU, or swtpm would inherit that too.
func startTPM(p Plan, claim *Claim) error {
	cmd := &exec.Cmd{Path: p.TPM.Binary, Args: []string{p.TPM.Binary}, Stderr: os.Stderr}
	control, err := p.TPM.Configure(cmd, p.UID, p.GID)
	if err != nil {
		return err
	}
	defer control.Close()
	// With the lock, the VM counts as running for as long as swtpm can write its state.
	lock, err := claim.inherit()
	if err != nil {
		return fmt.Errorf("take the liveness lock: %w", err)
	}
	ends, err := newLifeline()
	if err != nil {
		return fmt.Errorf("tie it to QEMU: %w", err)
	}
	// The originals stay open until QEMU is executed, so that this process lives to report an error.
	theirs, err := unix.FcntlInt(uintptr(ends[0]), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("tie it to QEMU: %w", err)
	}
	cmd.ExtraFiles = append(cmd.ExtraFiles, lock, os.NewFile(uintptr(theirs), "lifeline"))
	if err := cmd.Start(); err != nil {
		return err
	}
	claim.Holder.TPMPID = cmd.Process.Pid
	if claim.Holder.TPMStart, err = StartTime(cmd.Process.Pid); err != nil {
		return err
	}
	return errors.Join(claim.write(), inheritAs(int(control.Fd()), TPMFD), inheritAs(ends[1], lifelineFD))
}

// killOrphanedTPM kills swtpm if QEMU has exited. A compromised one can disarm the lifeline.
func (h Holder) killOrphanedTPM(lock *os.File) {
	// Without the liveness lock, h may be from an earlier boot.
	if live, err := isLocked(lock, livenessByte, 1); err != nil || !live || h.TPMPID == 0 {
		return
	}
	start, err := StartTime(h.PID)
	reused := err == nil && start != h.Start
	if !reused && !errors.Is(err, os.ErrNotExist) {
		return
	}
	if start, err := StartTime(h.TPMPID); err == nil && start == h.TPMStart {
		_ = unix.Kill(h.TPMPID, unix.SIGKILL) // the caller keeps waiting if this fails
	}
}

// newLifeline returns a pipe that makes the kernel kill this process and its children once either end is closed.
// Unlike a parent-death signal, it works in both directions and survives the change to an AppArmor profile.
func newLifeline() (ends [2]int, err error) {
	group := os.Getpid()
	if unix.Getpgrp() != group {
		if err := unix.Setpgid(0, 0); err != nil {
			return ends, fmt.Errorf("create a process group: %w", err)
		}
	}
	if err := unix.Pipe2(ends[:], unix.O_CLOEXEC); err != nil {
		return ends, fmt.Errorf("create a pipe: %w", err)
	}
	for _, fd := range ends {
		_, ownerErr := unix.FcntlInt(uintptr(fd), unix.F_SETOWN, -group)
		_, signalErr := unix.FcntlInt(uintptr(fd), unix.F_SETSIG, int(unix.SIGKILL))
		_, asyncErr := unix.FcntlInt(uintptr(fd), unix.F_SETFL, unix.O_ASYNC)
		err = errors.Join(err, ownerErr, signalErr, asyncErr)
	}
	return ends, err
}
