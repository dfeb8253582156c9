package supervise

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/agent/engine"
)

const (
	// killLead is how long before the end of a lease the shim kills the program. The kernel kills the
	// shim at the end.
	killLead = time.Second
	// wakeInterval is how often the kernel wakes the shim while a lease runs out.
	wakeInterval = 100 * time.Millisecond
)

// SinceBoot returns the time since the machine booted, including any for which it was suspended.
func SinceBoot() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // cannot fail
	return time.Duration(now.Nano())
}

// Lease implements [engine.LeasedRun].
func (p *Process) Lease() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state.Lease
}

// ExtendLease implements [engine.LeasedRun].
func (p *Process) ExtendLease(until time.Duration) { p.send(command{Lease: until}) }

// fence ends a program when its lease does. It uses the kernel's timers, because those of Go stand
// still while the machine or the shim is suspended.
type fence struct {
	// wake sends SIGCONT, which also resumes a stopped shim. kill sends SIGKILL.
	wake, kill kernelTimer
	woken      chan os.Signal

	mu    sync.Mutex
	until time.Duration
	// ending means that the lease can no longer be extended.
	ending bool
}

func newFence(until time.Duration) (*fence, error) {
	if SinceBoot() >= until-engine.LeaseGrace {
		return nil, errors.New("the lease has expired")
	}
	f := &fence{woken: make(chan os.Signal, 1), until: until}
	signal.Notify(f.woken, unix.SIGCONT)
	var err error
	if f.wake, err = newKernelTimer(unix.SIGCONT); err != nil {
		return nil, err
	}
	if f.kill, err = newKernelTimer(unix.SIGKILL); err != nil {
		return nil, err
	}
	return f, f.arm(until)
}

func (f *fence) arm(until time.Duration) error {
	return errors.Join(f.kill.set(until, 0), f.wake.set(until-engine.LeaseGrace, wakeInterval))
}

// extend postpones the end of the lease, and reports whether it did.
func (f *fence) extend(until time.Duration) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ending || until <= f.until || f.arm(until) != nil {
		return false
	}
	f.until = until
	return true
}

// due reports whether the program must drain, and how long it has for that.
func (f *fence) due() (grace time.Duration, due bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	left := f.until - SinceBoot()
	f.ending = left <= engine.LeaseGrace
	return left - killLead, f.ending
}

// disarm lets the shim outlive the lease, so that it can report the program's result.
func (f *fence) disarm() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ending = true
	_ = errors.Join(f.kill.set(0, 0), f.wake.set(0, 0))
}

// startFenced starts the program under its lease, if it has one.
func (s *shim) startFenced() (err error) {
	until := s.config.Lease
	if until == nil {
		return s.start()
	}
	if s.fence, err = newFence(*until); err != nil {
		return err
	}
	if err := s.startTied(); err != nil {
		return err
	}
	s.outbox.update(func(st *state) { st.Lease = *until })
	go s.enforceLease()
	return nil
}

// enforceLease stops the program when its lease runs out.
func (s *shim) enforceLease() {
	defer s.fence.disarm()
	for {
		select {
		case <-s.childless:
			return
		case <-s.fence.woken:
		}
		grace, due := s.fence.due()
		if due {
			s.stopFinally(min(grace, s.config.Run.StopTimeout))
		}
		if grace <= 0 {
			s.kill()
		}
	}
}

func (s *shim) extendLease(until time.Duration) {
	if s.fence != nil && s.fence.extend(until) {
		s.outbox.update(func(st *state) { st.Lease = until })
	}
}

// kernelTimer is a POSIX timer on the clock of [SinceBoot] that signals the calling process.
type kernelTimer int32

func newKernelTimer(sig unix.Signal) (kernelTimer, error) {
	// This is struct sigevent, which has 64 bytes. Its zeros select SIGEV_SIGNAL.
	notification := struct {
		_      uintptr
		signal int32
		_      [56]byte
	}{signal: int32(sig)}
	var t kernelTimer
	_, _, errno := unix.Syscall(unix.SYS_TIMER_CREATE, unix.CLOCK_BOOTTIME, uintptr(unsafe.Pointer(&notification)), uintptr(unsafe.Pointer(&t)))
	if errno != 0 {
		return 0, fmt.Errorf("create timer: %w", errno)
	}
	return t, nil
}

// set makes the timer fire at the given time, and then at each interval unless that is 0. A time of 0
// disarms it.
func (t kernelTimer) set(at, interval time.Duration) error {
	spec := unix.ItimerSpec{Value: unix.NsecToTimespec(int64(at)), Interval: unix.NsecToTimespec(int64(interval))}
	_, _, errno := unix.Syscall6(unix.SYS_TIMER_SETTIME, uintptr(t), unix.TIMER_ABSTIME, uintptr(unsafe.Pointer(&spec)), 0, 0, 0)
	if errno != 0 {
		return fmt.Errorf("set timer: %w", errno)
	}
	return nil
}
