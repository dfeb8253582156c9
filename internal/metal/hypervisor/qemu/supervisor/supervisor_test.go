package supervisor

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"
	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/cgroup"
	"freehold.dev/freehold/internal/testkit/wait"
)

// systemd fakes the D-Bus calls needed to start a transient unit.
type systemd struct {
	t        *testing.T
	listener net.Listener
	// result is the job result, or empty if the job never finishes. startError is the D-Bus error
	// for StartTransientUnit, and mainPID the unit's PID.
	result, startError string
	mainPID            uint32
	// stalled is called after starting a job that never finishes.
	stalled func()

	mu    sync.Mutex
	conns []net.Conn
	calls []string
}

func newSystemd(t *testing.T) *systemd {
	t.Helper()
	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "bus"))
	if err != nil {
		t.Fatal(err)
	}
	s := &systemd{t: t, listener: l, result: "done", mainPID: 4711}
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			s.mu.Lock()
			s.conns = append(s.conns, conn)
			s.mu.Unlock()
			running.Go(func() {
				defer conn.Close()
				if err := s.serve(conn); err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, net.ErrClosed) &&
					!errors.Is(err, unix.ECONNRESET) && !errors.Is(err, unix.EPIPE) {
					t.Error(err)
				}
			})
		}
	})
	t.Cleanup(func() {
		l.Close()
		s.mu.Lock()
		for _, c := range s.conns {
			c.Close()
		}
		s.mu.Unlock()
		running.Wait()
	})
	return s
}

func (s *systemd) connect(ctx context.Context) (*dbus.Conn, error) {
	return dbus.NewConnection(func() (*godbus.Conn, error) {
		conn, err := godbus.Dial("unix:path="+s.listener.Addr().String(), godbus.WithContext(ctx))
		if err != nil {
			return nil, err
		}
		return conn, conn.Auth([]godbus.Auth{godbus.AuthExternal(strconv.Itoa(os.Getuid()))})
	})
}

func (s *systemd) serve(conn net.Conn) error {
	in := bufio.NewReader(conn)
	if _, err := in.ReadByte(); err != nil {
		return err
	}
	for begun := false; !begun; {
		line, err := in.ReadString('\n')
		if err != nil {
			return err
		}
		reply := "REJECTED EXTERNAL\r\n"
		switch word := strings.Fields(line); {
		case len(word) > 1 && word[0] == "AUTH":
			reply = "OK 0123456789abcdef0123456789abcdef\r\n"
		case word[0] == "NEGOTIATE_UNIX_FD":
			reply = "AGREE_UNIX_FD\r\n"
		case word[0] == "BEGIN":
			begun, reply = true, ""
		}
		if _, err := io.WriteString(conn, reply); err != nil {
			return err
		}
	}
	for serial := uint32(1); ; serial++ {
		call, err := godbus.DecodeMessage(in)
		if err != nil {
			return err
		}
		if err := s.handle(conn, call, serial); err != nil {
			return err
		}
	}
}

func (s *systemd) handle(conn net.Conn, call *godbus.Message, serial uint32) error {
	member, _ := call.Headers[godbus.FieldMember].Value().(string)
	path := call.Headers[godbus.FieldPath].Value()
	s.mu.Lock()
	s.calls = append(s.calls, fmt.Sprintf("%v %s %v", path, member, call.Body))
	s.mu.Unlock()
	reply := &godbus.Message{Type: godbus.TypeMethodReply, Headers: map[godbus.HeaderField]godbus.Variant{
		godbus.FieldReplySerial: godbus.MakeVariant(call.Serial()),
	}}
	job := godbus.ObjectPath("/org/freedesktop/systemd1/job/7")
	switch member {
	case "AddMatch", "SetUnitProperties":
	case "StartTransientUnit":
		reply.Body = []any{job}
		if s.startError != "" {
			reply.Type, reply.Body = godbus.TypeError, []any{"rejected"}
			reply.Headers[godbus.FieldErrorName] = godbus.MakeVariant(s.startError)
		}
	case "GetUnitByPID":
		reply.Body = []any{godbus.ObjectPath("/org/freedesktop/systemd1/unit/metald_2eservice")}
	case "Get":
		reply.Body = []any{godbus.MakeVariant(s.mainPID)}
	default:
		s.t.Errorf("unexpected call of %s", member)
	}
	if err := send(conn, reply, serial); err != nil {
		return err
	}
	if member != "StartTransientUnit" || s.startError != "" {
		return nil
	}
	if s.result == "" {
		s.stalled()
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		signal := &godbus.Message{Type: godbus.TypeSignal, Headers: map[godbus.HeaderField]godbus.Variant{
			godbus.FieldPath:      godbus.MakeVariant(godbus.ObjectPath("/org/freedesktop/systemd1")),
			godbus.FieldInterface: godbus.MakeVariant("org.freedesktop.systemd1.Manager"),
			godbus.FieldMember:    godbus.MakeVariant("JobRemoved"),
		}, Body: []any{uint32(7), job, call.Body[0], s.result}}
		if err := send(c, signal, serial+1000); err != nil {
			return err
		}
	}
	return nil
}

func send(conn net.Conn, m *godbus.Message, serial uint32) error {
	if len(m.Body) > 0 {
		m.Headers[godbus.FieldSignature] = godbus.MakeVariant(godbus.SignatureOf(m.Body...))
	}
	var out strings.Builder
	if err := m.EncodeTo(&out, binary.LittleEndian); err != nil {
		return err
	}
	raw := []byte(out.String())
	binary.LittleEndian.PutUint32(raw[8:], serial)
	_, err := conn.Write(raw)
	return err
}

var service = Service{
	Name: "freehold-3-0a1b", Description: "Freehold virtual machine web-1", Command: []string{"/usr/bin/metald", "vm-exec", "/$base/vms/web-1"},
	Stop: []string{"/usr/bin/stop", "/$base"}, StopTimeout: time.Minute,
	Log: "/base/vms/web-1/qemu.log", Limits: cgroup.Limits{CPUMillicores: 1500, CPUWeight: 150, MemoryBytes: 1 << 30},
}

func TestSystemdStart(t *testing.T) {
	s := newSystemd(t)
	pid, err := Systemd{Connect: s.connect}.Start(t.Context(), service)
	if err != nil || pid != 4711 {
		t.Fatalf("%d %v", pid, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	var calls []string
	for _, c := range s.calls {
		if !strings.Contains(c, " AddMatch ") {
			calls = append(calls, c)
		}
	}
	want := []string{
		fmt.Sprintf("/org/freedesktop/systemd1 GetUnitByPID [%d]", os.Getpid()),
		`/org/freedesktop/systemd1 StartTransientUnit [freehold-3-0a1b.service fail [` +
			`[Description "Freehold virtual machine web-1"] [Type "exec"] ` +
			`[ExecStart [["/usr/bin/metald", ["/usr/bin/metald", "vm-exec", "/$$base/vms/web-1"], false]]] ` +
			`[ExecStop [["/usr/bin/stop", ["/usr/bin/stop", "/$$base"], false]]] [TimeoutStopUSec @t 60000000] ` +
			`[Before ["metald.service"]] [After ["network.target", "remote-fs.target", "ceph.target"]] [Slice "freehold.slice"] ` +
			`[Environment ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C"]] [StandardInput "null"] ` +
			`[StandardOutputFileToAppend "/base/vms/web-1/qemu.log"] [StandardErrorFileToAppend "/base/vms/web-1/qemu.log"] ` +
			`[KillMode "process"] [Restart "no"] [RefuseManualStop true] [CollectMode "inactive-or-failed"] ` +
			`[CPUQuotaPerSecUSec @t 1500000] [CPUWeight @t 150] [MemoryMax @t 1073741824] [LimitCORE @t 0]] []]`,
		`/org/freedesktop/systemd1/unit/freehold_2d3_2d0a1b_2eservice Get [org.freedesktop.systemd1.Service MainPID]`,
	}
	if diff := cmp.Diff(want, calls); diff != "" {
		t.Error(diff)
	}
}

func TestSystemdStartErrors(t *testing.T) {
	for name, injectFault := range map[string]func(*systemd){
		"a failed job":      func(s *systemd) { s.result = "failed" },
		"unit exists":       func(s *systemd) { s.startError = "org.freedesktop.systemd1.UnitExists" },
		"no process":        func(s *systemd) { s.mainPID = 0 },
		"no bus":            func(s *systemd) { s.listener.Close() },
		"stalled job":       func(s *systemd) { s.result = "" },
		"invalid arguments": func(s *systemd) { s.result, s.startError = "", "org.freedesktop.DBus.Error.InvalidArgs" },
	} {
		t.Run(name, func(t *testing.T) {
			s := newSystemd(t)
			injectFault(s)
			ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
			defer cancel()
			// The delay lets Start reach its wait for the job; the outcome does not depend on it.
			s.stalled = func() { time.AfterFunc(20*time.Millisecond, cancel) }
			if pid, err := (Systemd{Connect: s.connect}).Start(ctx, service); err == nil {
				t.Fatalf("started as %d", pid)
			}
		})
	}
}

func TestDetachedStart(t *testing.T) {
	log := filepath.Join(t.TempDir(), "log")
	pid, err := Detached{}.Start(t.Context(), Service{Command: []string{"/bin/sh", "-c", "echo said; echo wrong >&2; pwd; read x; cut -d' ' -f6 /proc/self/stat"}, Log: log})
	if err != nil {
		t.Fatal(err)
	}
	var status unix.WaitStatus
	for {
		if _, err := unix.Wait4(pid, &status, 0, nil); !errors.Is(err, unix.EINTR) {
			break
		}
	}
	out, err := os.ReadFile(log)
	if err != nil || string(out) != fmt.Sprintf("said\nwrong\n/\n%d\n", pid) {
		t.Errorf("log = %q, %v", out, err)
	}
	info, err := os.Stat(log)
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the log's mode is %v: %v", info.Mode(), err)
	}
	if _, err := (Detached{}).Start(t.Context(), Service{Command: []string{"/nowhere/program"}, Log: log}); err == nil {
		t.Error("Start succeeded with a missing binary")
	}
}

func TestSystemdChangesTheMemoryLimit(t *testing.T) {
	s := newSystemd(t)
	err := Systemd{Connect: s.connect}.LimitMemory(t.Context(), 4711, 1024)
	s.mu.Lock()
	defer s.mu.Unlock()
	calls := strings.Join(s.calls, "\n")
	if err != nil || !strings.Contains(calls, "GetUnitByPID [4711]") || !strings.HasSuffix(calls, ".service true [[MemoryMax @t 1024]]]") {
		t.Errorf("error %v after the calls:\n%s", err, calls)
	}
}
