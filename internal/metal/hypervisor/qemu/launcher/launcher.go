// Package launcher sets up a VM's process and then executes QEMU. It takes the VM lock, joins the
// cgroup and network namespace, opens the privileged file descriptors and drops privileges. On
// failure it prints the error to standard error and exits.
package launcher

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// File descriptors inherited by QEMU. They are high enough not to collide with the Go runtime's.
const (
	LockFD = 100
	// TapFD is the [Tap.FD] of the routed NIC.
	TapFD = LockFD + 1
	// SocketFD is the first of the plan's sockets.
	SocketFD = TapFD + 2*MaxQueues
)

// BridgedTapFD returns the [Tap.FD] of the bridged NIC with the given index.
func BridgedTapFD(index int) int { return 200 + index*2*MaxQueues }

// MaxQueues is the most queues that a device has. Each costs file descriptors and guest memory.
const MaxQueues = 8

// VhostDevice lets the kernel move packets between a guest and its tap device.
const VhostDevice = "/dev/vhost-net"

// Plan describes a launch. The launcher reads it after taking the VM lock, so a delayed launcher
// runs the latest plan or, if that was revoked, nothing. A plan runs at most once.
type Plan struct {
	// Argv is QEMU's path and arguments.
	Argv []string `json:"argv"`
	UID  int      `json:"uid"`
	GID  int      `json:"gid"`
	// Groups are supplementary group IDs.
	Groups []int `json:"groups"`
	// Namespace is the path of the network namespace; if empty, a new one is created.
	Namespace string `json:"namespace"`
	Taps      []Tap  `json:"taps"`
	// CgroupFiles are the files that move a thread into the VM's cgroups when it writes "0" to them.
	CgroupFiles []string `json:"cgroup_files"`
	// Sockets are the paths of the Unix sockets to listen on.
	Sockets []string `json:"sockets"`
	// SocketOwner is the only user that can connect to them.
	SocketOwner int `json:"socket_owner,omitempty"`
	// ManyFiles raises the limit of open files to its maximum.
	ManyFiles bool `json:"many_files,omitempty"`
	// TPM is set if the VM has one.
	TPM *TPM `json:"tpm,omitempty"`
	// Saver is set for the storage daemon of a boot disk, if the VM may have UEFI.
	Saver *VariableSaver `json:"saver,omitempty"`
}

// Tap is a tap device to open for QEMU.
type Tap struct {
	// Namespace is the path of the network namespace that has the device.
	Namespace string `json:"namespace"`
	Name      string `json:"name"`
	// FD is the descriptor of the first queue. Those of the other queues follow it.
	FD     int `json:"fd"`
	Queues int `json:"queues"`
	// Vhost gives each queue a VhostDevice.
	Vhost bool `json:"vhost"`
}

// VhostFD is like FD, for the VhostDevice.
func (t Tap) VhostFD() int { return t.FD + MaxQueues }

const planName = "launch.json"

// SetPlan stores the plan for the next launch. It does not fsync: a plan is not needed after a
// reboot.
func (c *Claim) SetPlan(p Plan) error {
	data, err := json.Marshal(p)
	if err != nil {
		return fmt.Errorf("encode launch plan: %w", err)
	}
	path := filepath.Join(filepath.Dir(c.file.Name()), planName)
	suspended, _ := os.ReadFile(path + ".new") // usually, there is none
	if !bytes.Equal(suspended, data) {
		if err := os.WriteFile(path+".new", data, 0o600); err != nil {
			return fmt.Errorf("write launch plan: %w", err)
		}
	}
	if err := os.Rename(path+".new", path); err != nil {
		return fmt.Errorf("install launch plan: %w", err)
	}
	return nil
}

// Revoke deletes the plan, so that a pending launcher exits without starting QEMU.
func (c *Claim) Revoke() error {
	for _, name := range []string{planName, planName + ".new"} {
		if err := os.Remove(filepath.Join(filepath.Dir(c.file.Name()), name)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("revoke launch plan: %w", err)
		}
	}
	return nil
}

// Suspend is like Revoke, but keeps the plan's file, so that setting the same plan again needs no free space.
func (c *Claim) Suspend() error {
	path := filepath.Join(filepath.Dir(c.file.Name()), planName)
	if err := os.Rename(path, path+".new"); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("suspend launch plan: %w", err)
	}
	return nil
}

// Command returns the argv prefix that runs Main: metald-launch if it is installed next to the
// current binary, and otherwise the named subcommand of the current binary.
func Command(name string) ([]string, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, fmt.Errorf("locate the metald binary: %w", err)
	}
	standalone := filepath.Join(filepath.Dir(self), "metald-launch")
	if info, err := os.Stat(standalone); err == nil && info.Mode().IsRegular() {
		return []string{standalone}, nil
	}
	return []string{self, name}, nil
}

// Main runs the launcher. Its only argument is the VM directory. It returns an exit code on failure
// and does not return on success. With StopFlag, the VM directory and the QMP socket, it shuts the
// guest down instead. With AwaitFlag and the VM directory, it waits for QEMU to exit.
func Main(arguments []string, stderr io.Writer) int {
	if len(arguments) == 3 && arguments[0] == StopFlag {
		if err := stop(arguments[1], arguments[2]); err != nil {
			fmt.Fprintln(stderr, "stop:", err)
			return 1
		}
		return 0
	}
	if len(arguments) == 2 && arguments[0] == AwaitFlag {
		await(arguments[1])
		return 0
	}
	if len(arguments) == 2 && arguments[0] == proxyFlag {
		if err := runProxy(arguments[1]); err != nil {
			fmt.Fprintln(stderr, "TPM proxy:", err)
			return 1
		}
		return 0
	}
	if len(arguments) == 1 && arguments[0] == saverFlag {
		if err := runSaver(); err != nil {
			fmt.Fprintln(stderr, "save the UEFI variables:", err)
			return 1
		}
		return 0
	}
	if len(arguments) != 1 {
		fmt.Fprintln(stderr, "usage: metald-launch DIRECTORY (internal command run by metald)")
		return 2
	}
	if err := launch(arguments[0]); err != nil {
		fmt.Fprintln(stderr, "launch:", err)
		return 1
	}
	return 0
}

func launch(dir string) error {
	// The network namespace and v1 cgroups are per thread, so the thread that joins them must start every program.
	runtime.LockOSThread()
	dir, err := fspath.Abs(dir)
	if err != nil {
		return fmt.Errorf("resolve the VM directory: %w", err)
	}
	claim, err := OpenClaim(dir)
	if err != nil {
		return err
	}
	claim.Holder.PID = os.Getpid()
	if claim.Holder.Start, err = StartTime(os.Getpid()); err != nil {
		return err
	}
	claim.Holder.StartedAt = time.Now().UTC()
	claim.Holder.BootID = bootID()
	if err := claim.write(); err != nil {
		return err
	}
	data, err := os.ReadFile(filepath.Join(dir, planName))
	if errors.Is(err, os.ErrNotExist) {
		return ErrRevoked
	}
	if err != nil {
		return fmt.Errorf("read launch plan: %w", err)
	}
	// The plan is outdated once the process has run: after a snapshot, it names a layer that must no longer change.
	// Only metald may therefore start the next process, not a supervisor that repeats this command.
	if err := claim.Suspend(); err != nil {
		return err
	}
	var p Plan
	if err := json.Unmarshal(data, &p); err != nil {
		return fmt.Errorf("plan: %w", err)
	}
	if len(p.Argv) == 0 || p.UID <= 0 || p.GID <= 0 {
		return errors.New("plan: a command and a non-root user and group are required")
	}
	for _, path := range p.CgroupFiles {
		if err := os.WriteFile(path, []byte("0"), 0); err != nil {
			return fmt.Errorf("join cgroup: %w", err)
		}
	}
	if err := restrict(); err != nil {
		return err
	}
	if p.ManyFiles {
		if err := raiseFileLimit(); err != nil {
			return fmt.Errorf("raise the limit of open files: %w", err)
		}
	}
	if p.TPM != nil {
		if err := startTPM(p, claim); err != nil {
			return fmt.Errorf("start swtpm: %w", err)
		}
	}
	if p.Saver != nil {
		if err := startSaver(*p.Saver, claim); err != nil {
			return fmt.Errorf("start the saver of the UEFI variables: %w", err)
		}
	}
	for _, tap := range p.Taps {
		if err := openQueues(tap); err != nil {
			return fmt.Errorf("open tap device %s: %w", tap.Name, err)
		}
	}
	if err := enterNamespace(p.Namespace); err != nil {
		return fmt.Errorf("enter network namespace: %w", err)
	}
	for i, path := range p.Sockets {
		if err := listen(path, p.SocketOwner, SocketFD+i); err != nil {
			return fmt.Errorf("listen on %s: %w", path, err)
		}
	}
	lock, err := claim.inherit()
	if err != nil {
		return fmt.Errorf("take the liveness lock: %w", err)
	}
	if err := inheritAs(int(lock.Fd()), LockFD); err != nil {
		return fmt.Errorf("pass the lock to QEMU: %w", err)
	}
	if err := dropPrivileges(p); err != nil {
		return fmt.Errorf("drop privileges: %w", err)
	}
	// Exec closes the claim's descriptor. The liveness lock is inherited.
	err = unix.Exec(p.Argv[0], p.Argv, []string{"PATH=/usr/local/bin:/usr/bin:/bin", "HOME=/", "LANG=C"})
	runtime.KeepAlive(claim)
	return fmt.Errorf("run %s: %w", p.Argv[0], err)
}

// inheritAs duplicates fd to number without close-on-exec.
func inheritAs(fd, number int) error {
	if _, err := unix.FcntlInt(uintptr(number), unix.F_GETFD, 0); err == nil {
		return fmt.Errorf("descriptor %d is in use", number)
	}
	if err := unix.Dup3(fd, number, 0); err != nil {
		return fmt.Errorf("duplicate to descriptor %d: %w", number, err)
	}
	return nil
}

func enterNamespace(path string) error {
	if path == "" {
		return unix.Unshare(unix.CLONE_NEWNET)
	}
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("open %s: %w", path, err)
	}
	defer unix.Close(fd)
	return unix.Setns(fd, unix.CLONE_NEWNET)
}

func openQueues(t Tap) error {
	if err := enterNamespace(t.Namespace); err != nil {
		return fmt.Errorf("enter network namespace: %w", err)
	}
	for i := range t.Queues {
		if err := openTap(t.Name, t.FD+i); err != nil {
			return err
		}
		if t.Vhost {
			if err := openVhost(t.VhostFD() + i); err != nil {
				return err
			}
		}
	}
	return nil
}

func openVhost(number int) error {
	fd, err := unix.Open(VhostDevice, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("open %s: %w", VhostDevice, err)
	}
	defer unix.Close(fd)
	return inheritAs(fd, number)
}

func openTap(name string, number int) error {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return fmt.Errorf("invalid device name: %w", err)
	}
	// Check that the device exists, because TUNSETIFF would create it.
	s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("open control socket: %w", err)
	}
	defer unix.Close(s)
	if err := unix.IoctlIfreq(s, unix.SIOCGIFINDEX, request); err != nil {
		return fmt.Errorf("look up device: %w", err)
	}
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("open /dev/net/tun: %w", err)
	}
	defer unix.Close(fd)
	request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI | unix.IFF_VNET_HDR | unix.IFF_MULTI_QUEUE)
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		return fmt.Errorf("attach to device: %w", err)
	}
	return inheritAs(fd, number)
}

func listen(path string, owner, number int) error {
	if err := unix.Unlink(path); err != nil && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("remove stale socket: %w", err)
	}
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("create socket: %w", err)
	}
	defer unix.Close(fd)
	bind := func(address string) (any, error) { return nil, unix.Bind(fd, &unix.SockaddrUnix{Name: address}) }
	if _, err := fspath.Socket(path, bind); err != nil {
		return fmt.Errorf("bind socket: %w", err)
	}
	if err := errors.Join(unix.Chmod(path, 0o600), unix.Chown(path, owner, -1)); err != nil {
		return fmt.Errorf("restrict access: %w", err)
	}
	if err := unix.Listen(fd, 16); err != nil {
		return err
	}
	return inheritAs(fd, number)
}

// restrict applies the limits that QEMU and swtpm inherit.
func restrict() error {
	unix.Umask(0o077)
	// A core dump would expose guest memory.
	if err := unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}); err != nil {
		return fmt.Errorf("disable core dumps: %w", err)
	}
	if err := os.Chdir("/"); err != nil {
		return err
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("set no_new_privs: %w", err)
	}
	return nil
}

func raiseFileLimit() error {
	var files unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &files); err != nil {
		return err
	}
	files.Cur = files.Max
	return unix.Setrlimit(unix.RLIMIT_NOFILE, &files)
}

func dropPrivileges(p Plan) error {
	if err := unix.Setgroups(p.Groups); err != nil {
		return fmt.Errorf("set supplementary groups: %w", err)
	}
	if err := unix.Setresgid(p.GID, p.GID, p.GID); err != nil {
		return fmt.Errorf("set GID %d: %w", p.GID, err)
	}
	if err := unix.Setresuid(p.UID, p.UID, p.UID); err != nil {
		return fmt.Errorf("set UID %d: %w", p.UID, err)
	}
	return nil
}
