package tpmproxy

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

const (
	nvWrite, pcrExtend, changeAuth = 0x137, 0x182, 0x129
	owner, platform                = 0x40000001, 0x4000000c

	success    = "\x80\x01\x00\x00\x00\x0a\x00\x00\x00\x00"
	authFailed = "\x80\x01\x00\x00\x00\x0a\x00\x00\x09\x8e"
)

func command(code, handle uint32) string {
	return string(binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32([]byte("\x80\x02\x00\x00\x00\x0e"), code), handle))
}

// transfer writes a message to one connection, and returns what arrives on another.
func transfer(t *testing.T, from io.Writer, message string, to io.Reader) string {
	t.Helper()
	_, err := io.WriteString(from, message)
	pathtest.Must(t, err)
	buffer := make([]byte, bufferBytes)
	n, err := to.Read(buffer)
	pathtest.Must(t, err)
	return string(buffer[:n])
}

// metald returns a Dial for a daemon that starts after downtime, and then handles each connection with serve.
func metald(downtime time.Duration, serve func(net.Conn)) Dial {
	start := time.Now().Add(downtime)
	return func(context.Context) (net.Conn, error) {
		if time.Now().Before(start) {
			return nil, syscall.ECONNREFUSED
		}
		client, server := net.Pipe()
		go func() {
			defer server.Close()
			serve(server)
		}()
		return client, nil
	}
}

func noSocket(context.Context) (net.Conn, error) { return nil, syscall.ENOENT }

func TestResponseWaitsForTheSave(t *testing.T) {
	saves := func(conn net.Conn) {
		<-time.After(time.Second)
		_, _ = conn.Write([]byte{0})
	}
	fails := func(net.Conn) {}
	hangs := func(conn net.Conn) { _, _ = io.Copy(io.Discard, conn) }
	for _, c := range []struct {
		name, command, response string
		downtime                time.Duration
		// serve is nil if metald has no socket.
		serve     func(net.Conn)
		want      string
		wantDelay time.Duration
	}{
		{"a write", command(nvWrite, owner), success, 0, saves, success, time.Second},
		{"a new password", command(changeAuth, owner), success, 0, saves, success, time.Second},
		{"metald restarts", command(nvWrite, owner), success, 10 * time.Second, saves, success, 11 * time.Second},
		{"metald is down", command(nvWrite, owner), success, time.Hour, saves, nvUnavailable, saveTimeout},
		{"metald is frozen", command(nvWrite, owner), success, 0, hangs, nvUnavailable, saveTimeout},
		{"the pool is down", command(nvWrite, owner), success, 0, fails, nvUnavailable, saveTimeout},
		{"no failover", command(nvWrite, owner), success, 0, nil, success, 0},
		{"a refused write", command(nvWrite, owner), authFailed, 0, hangs, authFailed, 0},
		{"a measurement", command(pcrExtend, 7), success, 0, hangs, success, 0},
		{"the firmware's password", command(changeAuth, platform), success, 0, hangs, success, 0},
		{"a truncated command", "\x80", "\x80", 0, hangs, "\x80", 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				guest, guestEnd := net.Pipe()
				defer guest.Close()
				tpm, tpmEnd := net.Pipe()
				dial := metald(c.downtime, c.serve)
				if c.serve == nil {
					dial = noSocket
				}
				go forwardCommands(guestEnd, tpmEnd, dial)
				start := time.Now()
				if got := transfer(t, guest, c.command, tpm); got != c.command {
					t.Errorf("the TPM received %x", got)
				}
				if got := transfer(t, tpm, c.response, guest); got != c.want || time.Since(start) != c.wantDelay {
					t.Errorf("the guest received %x after %s, want %x after %s", got, time.Since(start), c.want, c.wantDelay)
				}
			})
		})
	}
}

func socketPair(t *testing.T) (conns [2]*net.UnixConn) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	pathtest.Must(t, err)
	for i, fd := range fds {
		conns[i], err = Conn(os.NewFile(uintptr(fd), "socket"))
		pathtest.Must(t, err)
		t.Cleanup(func() { conns[i].Close() })
	}
	return conns
}

func TestRunIntercedesInTheDataChannel(t *testing.T) {
	qemu, swtpm, data := socketPair(t), socketPair(t), socketPair(t)
	requested := make(chan bool, 1)
	ended := make(chan error, 1)
	go func() {
		ended <- Run(qemu[1], swtpm[1], func(ctx context.Context) (net.Conn, error) {
			requested <- true
			return noSocket(ctx)
		})
	}()
	if got := transfer(t, qemu[0], "request", swtpm[0]) + transfer(t, swtpm[0], "reply", qemu[0]); got != "requestreply" {
		t.Errorf("the control channel passed %q", got)
	}

	sent, err := data[1].File()
	pathtest.Must(t, err)
	defer sent.Close()
	_, _, err = qemu[0].WriteMsgUnix([]byte("fd"), unix.UnixRights(int(sent.Fd())), nil)
	pathtest.Must(t, err)
	rights := make([]byte, unix.CmsgSpace(4))
	_, _, _, _, err = swtpm[0].ReadMsgUnix(make([]byte, 2), rights)
	pathtest.Must(t, err)
	tpm := os.NewFile(uintptr(binary.NativeEndian.Uint32(rights[unix.CmsgLen(0):])), "tpm")
	defer tpm.Close()
	transfer(t, data[0], command(nvWrite, owner), tpm)
	if got := transfer(t, tpm, success, data[0]); got != success || len(requested) != 1 {
		t.Errorf("the guest received %x after %d requests to save", got, len(requested))
	}

	pathtest.Must(t, qemu[0].Close())
	pathtest.Must(t, <-ended)
}
