package launcher

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/tpmproxy"
)

const (
	// TPMFD is QEMU's connection to swtpm.
	TPMFD = LockFD - 1
	// lifelineFD is QEMU's end of the pipe that ties it to swtpm.
	lifelineFD = LockFD - 2
	// proxyLifelineFD is the same for the proxy.
	proxyLifelineFD = LockFD - 3
)

// proxyFlag makes [Main] run the proxy of a TPM. The next argument is the path of its socket.
const proxyFlag = "--tpm-proxy"

// TPM describes the emulator of a VM's TPM.
type TPM struct {
	// Binary is the path of swtpm. Dir has its state.
	Binary string `json:"binary"`
	Dir    string `json:"dir"`
	// SaveSocket, if set, places a proxy between QEMU and swtpm that requests saves there. See [tpmproxy].
	SaveSocket string `json:"save_socket,omitempty"`
}

// Configure makes cmd, a command for t.Binary, run as a VM's user and without a network. It returns the control
// connection. The caller must close that and cmd.ExtraFiles.
func (t TPM) Configure(cmd *exec.Cmd, uid, gid int) (control *os.File, err error) {
	// The directory is relative because swtpm's options cannot contain commas.
	cmd.Args = append(cmd.Args, "socket", "--tpm2", "--tpmstate", "dir=.,mode=0600", "--ctrl", "type=unixio,clientfd=3")
	cmd.Dir = t.Dir
	return confine(cmd, uid, gid)
}

// confine makes cmd run as a VM's user and without a network. It returns a connection to descriptor 3 of cmd.
func confine(cmd *exec.Cmd, uid, gid int) (*os.File, error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("create the control connection: %w", err)
	}
	cmd.Env = []string{"LANG=C"}
	cmd.ExtraFiles = []*os.File{os.NewFile(uintptr(fds[0]), "server")}
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)},
		Cloneflags: unix.CLONE_NEWNET,
	}
	return os.NewFile(uintptr(fds[1]), "control"), nil
}

// startTPM starts swtpm and its proxy. It must run before any descriptor is passed to QEMU, or they would inherit that too.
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
	cmd.ExtraFiles = append(cmd.ExtraFiles, lock)
	lifeline, err := startTied(cmd)
	if err != nil {
		return err
	}
	claim.Holder.TPMPID = cmd.Process.Pid
	if claim.Holder.TPMStart, err = StartTime(cmd.Process.Pid); err != nil {
		return err
	}
	if err := claim.write(); err != nil {
		return err
	}
	if p.TPM.SaveSocket == "" {
		return errors.Join(inheritAs(int(control.Fd()), TPMFD), inheritAs(lifeline, lifelineFD))
	}
	if err := startProxy(p, control); err != nil {
		return fmt.Errorf("start the proxy: %w", err)
	}
	return inheritAs(lifeline, lifelineFD)
}

// startProxy runs this program as the proxy for swtpm's control connection, and gives QEMU a connection to the proxy.
func startProxy(p Plan, swtpm *os.File) error {
	command := os.Args[:len(os.Args)-1] // without the VM's directory
	// The VM's user may be unable to search the directory of the binary.
	cmd := &exec.Cmd{Path: "/proc/self/exe", Args: slices.Concat(command, []string{proxyFlag, filepath.Base(p.TPM.SaveSocket)}), Stderr: os.Stderr}
	cmd.Dir = filepath.Dir(p.TPM.SaveSocket) // the whole path may be too long for a socket
	control, err := confine(cmd, p.UID, p.GID)
	if err != nil {
		return err
	}
	defer control.Close()
	cmd.Env = append(cmd.Env, "GOMAXPROCS=1")
	cmd.ExtraFiles = append(cmd.ExtraFiles, swtpm)
	lifeline, err := startTied(cmd)
	if err != nil {
		return err
	}
	return errors.Join(inheritAs(int(control.Fd()), TPMFD), inheritAs(lifeline, proxyLifelineFD))
}

// runProxy is the process that startProxy starts.
func runProxy(saveSocket string) error {
	// QEMU has the same user, and could otherwise escape its seccomp filter by tracing this process.
	if err := unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0); err != nil {
		return fmt.Errorf("forbid tracing: %w", err)
	}
	qemu, qemuErr := tpmproxy.Conn(os.NewFile(3, "QEMU"))
	swtpm, swtpmErr := tpmproxy.Conn(os.NewFile(4, "swtpm"))
	if err := errors.Join(qemuErr, swtpmErr); err != nil {
		return err
	}
	return tpmproxy.Run(qemu, swtpm, func(ctx context.Context) (net.Conn, error) { return fspath.Dial(ctx, saveSocket) })
}

// startTied starts cmd with one end of a new lifeline as its last descriptor, and returns the other end, for the program
// that the launcher executes.
func startTied(cmd *exec.Cmd) (lifeline int, _ error) {
	ends, err := newLifeline()
	if err != nil {
		return 0, fmt.Errorf("create the lifeline: %w", err)
	}
	// The originals stay open until that program is executed, so that this process lives to report an error.
	theirs, err := unix.FcntlInt(uintptr(ends[0]), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return 0, fmt.Errorf("duplicate the lifeline: %w", err)
	}
	cmd.ExtraFiles = append(cmd.ExtraFiles, os.NewFile(uintptr(theirs), "lifeline"))
	if err := cmd.Start(); err != nil {
		return 0, fmt.Errorf("run the process: %w", err)
	}
	return ends[1], nil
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
