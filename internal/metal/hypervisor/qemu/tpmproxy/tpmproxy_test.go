package tpmproxy

import (
	"bytes"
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

// metald returns a Dial for a daemon that refuses connections until start, takes a second for each request, and fails
// to save until saveAt. Both are relative to now.
func metald(start, saveAt time.Duration) Dial {
	began := time.Now()
	return func(context.Context) (net.Conn, error) {
		if time.Since(began) < start {
			return nil, syscall.ECONNREFUSED
		}
		client, server := net.Pipe()
		go func() {
			defer server.Close()
			request := make([]byte, 1)
			_, _ = server.Read(request)
			<-time.After(time.Second)
			if request[0] == Check || time.Since(began) >= saveAt {
				_, _ = server.Write(request)
			}
		}()
		return client, nil
	}
}

func noSocket(context.Context) (net.Conn, error) { return nil, syscall.ENOENT }

func frozen(context.Context) (net.Conn, error) {
	conn, _ := net.Pipe()
	return conn, nil
}

// fakeTPM records commands, and gives each the same response.
type fakeTPM struct {
	bytes.Buffer
	response string
}

func (f *fakeTPM) Read(p []byte) (int, error) { return copy(p, f.response), nil }

func TestResponseWaitsForTheSave(t *testing.T) {
	write := command(nvWrite, owner)
	for _, c := range []struct {
		name, command, response string
		// If dial is nil, start and saveAt are passed to metald.
		dial          Dial
		start, saveAt time.Duration
		wantDelay     time.Duration
		wantRefusal   bool
	}{
		{name: "a write", command: write, response: success, wantDelay: 2 * time.Second},
		{name: "a new password", command: command(changeAuth, owner), response: success, wantDelay: 2 * time.Second},
		{name: "metald restarts", command: write, response: success, start: 10 * time.Second, wantDelay: 12 * time.Second},
		{name: "the pool fails after the check", command: write, response: success, saveAt: time.Hour, wantDelay: time.Hour},
		{name: "metald is down", command: write, start: time.Hour, wantDelay: checkTimeout, wantRefusal: true},
		{name: "metald is frozen", command: write, dial: frozen, wantDelay: checkTimeout, wantRefusal: true},
		{name: "no failover", command: write, response: success, dial: noSocket},
		{name: "a wrong password", command: write, response: authFailed, saveAt: time.Hour, wantDelay: time.Second},
		{name: "a measurement", command: command(pcrExtend, 7), response: success, dial: frozen},
		{name: "the firmware's password", command: command(changeAuth, platform), response: success, dial: frozen},
		{name: "a truncated command", command: "\x80", response: "\x80", dial: frozen},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				if c.dial == nil {
					c.dial = metald(c.start, c.saveAt)
				}
				wantExecuted, wantResponse := c.command, c.response
				if c.wantRefusal {
					wantExecuted, wantResponse = "", nvUnavailable
				}
				tpm := &fakeTPM{response: c.response}
				began := time.Now()
				got, err := execute(tpm, []byte(c.command), c.dial)
				pathtest.Must(t, err)
				if string(got) != wantResponse || tpm.String() != wantExecuted || time.Since(began) != c.wantDelay {
					t.Errorf("the TPM received %x, and the guest %x after %s", tpm.String(), got, time.Since(began))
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
	requested := make(chan bool, 2)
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
	if got := transfer(t, tpm, success, data[0]); got != success || len(requested) != 2 {
		t.Errorf("the guest received %x after %d requests to metald", got, len(requested))
	}

	pathtest.Must(t, qemu[0].Close())
	pathtest.Must(t, <-ended)
}
