package supervise

import (
	"errors"
	"fmt"
	"unsafe"

	"golang.org/x/sys/unix"
)

// groupCalls is a seccomp listener. Calls of setsid and setpgid wait for its response, and fail once it
// is closed. See seccomp_unotify(2).
type groupCalls uintptr

// seccompCall is struct seccomp_notif.
type seccompCall struct {
	id     uint64
	thread uint32
	_      [20]byte
	args   [6]uint64
}

// seccompResponse is struct seccomp_notif_resp.
type seccompResponse struct {
	id           uint64
	_            int64
	negatedErrno int32
	flags        uint32
}

func groupCallFilter() []unix.SockFilter {
	const (
		load    = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
		ifEqual = unix.BPF_JMP | unix.BPF_JEQ
		ifSet   = unix.BPF_JMP | unix.BPF_JSET

		numberOffset, archOffset = 0, 4
		arch64Bit                = 1 << 31
		// The numbers for 32-bit programs are the same on x86 and Arm.
		setpgid32, setsid32 = 57, 66
	)
	// Jt and Jf are the numbers of instructions to skip if the test is true and false.
	return []unix.SockFilter{
		{Code: load, K: archOffset},
		{Code: ifSet, K: arch64Bit, Jf: 3},
		{Code: load, K: numberOffset},
		{Code: ifEqual, K: unix.SYS_SETPGID, Jt: 4},
		{Code: ifEqual, K: unix.SYS_SETSID, Jt: 3, Jf: 4},
		{Code: load, K: numberOffset},
		{Code: ifEqual, K: setpgid32, Jt: 1},
		{Code: ifEqual, K: setsid32, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
}

// interceptGroupCalls applies to the calling thread, which must be locked, and to all its descendants.
// They can no longer gain privileges, which would also put them beyond the reach of signals.
func interceptGroupCalls() (groupCalls, error) {
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, fmt.Errorf("forbid new privileges: %w", err)
	}
	filter := groupCallFilter()
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	// SPEC_ALLOW avoids mitigations that would slow the program down. TSYNC_ESRCH has no effect, except that
	// kernels that cannot continue a call reject it.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_SPEC_ALLOW | unix.SECCOMP_FILTER_FLAG_TSYNC_ESRCH
	fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, fmt.Errorf("install filter: %w", errno)
	}
	return groupCalls(fd), nil
}

// serve passes the thread and the first argument of each call to prepare. The call proceeds if that succeeds.
func (g groupCalls) serve(prepare func(thread, target int) error) {
	defer func() { _ = unix.Close(int(g)) }()
	for {
		var call seccompCall
		err := g.ioctl(unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call))
		if errors.Is(err, unix.ENOENT) {
			continue // the caller was interrupted
		}
		if err != nil {
			return
		}
		response := seccompResponse{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		if err := prepare(int(call.thread), int(int32(call.args[0]))); err != nil {
			response = seccompResponse{id: call.id, negatedErrno: -int32(unix.EPERM)}
		}
		_ = g.ioctl(unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response)) // fails if the caller was interrupted
	}
}

func (g groupCalls) ioctl(request uintptr, argument unsafe.Pointer) error {
	for {
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(g), request, uintptr(argument))
		if errno == 0 {
			return nil
		}
		if errno != unix.EINTR {
			return errno
		}
	}
}
