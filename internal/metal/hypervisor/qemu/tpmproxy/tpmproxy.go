// Package tpmproxy passes QEMU's traffic to swtpm, and delays the response to a command that changes the TPM's
// persistent data until metald has saved that data. A key that the guest has stored therefore survives a failover.
//
// For each request, the proxy connects to a Unix socket and writes one byte. metald echoes it on success, and closes the
// connection on failure. The socket's file outlives metald, and exists only while saves are needed.
package tpmproxy

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// The requests to metald.
const (
	// Check precedes a command, and asks whether the storage pool responds.
	Check = 'c'
	// Save follows a command, and asks for the state to be saved.
	Save = 's'
)

const (
	// checkTimeout outlasts a restart of metald. While a command waits, QEMU can neither reset nor migrate the guest.
	checkTimeout = 30 * time.Second
	retryDelay   = time.Second
	// bufferBytes exceeds the size of any command or response, each of which is written with one system call.
	bufferBytes = 16 << 10
)

// The layout of commands and responses, from the TPM 2.0 Library specification, part 1.
const (
	// codeOffset locates the command code or the response code.
	codeOffset  = 6
	headerBytes = 10
)

// nvUnavailable is the response TPM_RC_NV_UNAVAILABLE, after which a guest may repeat the command.
const nvUnavailable = "\x80\x01" + "\x00\x00\x00\x0a" + "\x00\x00\x09\x23"

// Dial connects to metald's socket. It returns [os.ErrNotExist] if there is none.
type Dial func(context.Context) (net.Conn, error)

// Conn returns a connection for a Unix socket, and closes the file.
func Conn(socket *os.File) (*net.UnixConn, error) {
	defer socket.Close()
	conn, err := net.FileConn(socket)
	if err != nil {
		return nil, fmt.Errorf("use the socket %s: %w", socket.Name(), err)
	}
	return conn.(*net.UnixConn), nil
}

// Run passes the traffic of the control channel, and of the data channel that QEMU opens over it, until QEMU or swtpm
// closes its connection. The caller must then exit, which ends the remaining goroutines.
func Run(qemu, swtpm *net.UnixConn, dial Dial) error {
	ended := make(chan error, 2)
	go func() { ended <- forwardControl(qemu, swtpm, dial) }()
	go func() {
		_, err := io.Copy(qemu, swtpm)
		ended <- err
	}()
	return <-ended
}

// forwardControl passes QEMU's control messages to swtpm. It replaces the descriptor of the data channel with its own.
func forwardControl(qemu, swtpm *net.UnixConn, dial Dial) error {
	message := make([]byte, bufferBytes)
	rights := make([]byte, unix.CmsgSpace(4))
	for {
		n, rightsBytes, _, _, err := qemu.ReadMsgUnix(message, rights)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("read from QEMU: %w", err)
		case rightsBytes == 0:
			_, err = swtpm.Write(message[:n])
		default:
			err = openDataChannel(swtpm, message[:n], rights[:rightsBytes], dial)
		}
		if err != nil {
			return fmt.Errorf("pass a control message to swtpm: %w", err)
		}
	}
}

// openDataChannel sends message to swtpm with a new socket, and connects that to the socket in rights.
func openDataChannel(swtpm *net.UnixConn, message, rights []byte, dial Dial) error {
	headers, err := unix.ParseSocketControlMessage(rights)
	if err != nil {
		return fmt.Errorf("parse the ancillary data: %w", err)
	}
	received, err := unix.ParseUnixRights(&headers[0])
	if err != nil {
		return fmt.Errorf("parse the descriptor: %w", err)
	}
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("create the data channel: %w", err)
	}
	defer unix.Close(pair[1])
	if _, _, err := swtpm.WriteMsgUnix(message, unix.UnixRights(pair[1]), nil); err != nil {
		return fmt.Errorf("send the data channel: %w", err)
	}
	guest := os.NewFile(uintptr(received[0]), "guest")
	tpm := os.NewFile(uintptr(pair[0]), "tpm")
	go func() {
		defer guest.Close()
		defer tpm.Close()
		forwardCommands(guest, tpm, dial)
	}()
	return nil
}

// forwardCommands passes commands to the TPM, and its responses to the guest, until either connection fails. It ignores
// the sizes in their headers, which the guest controls.
func forwardCommands(guest, tpm io.ReadWriter, dial Dial) {
	buffer := make([]byte, bufferBytes)
	for {
		n, err := guest.Read(buffer)
		if err != nil {
			return
		}
		response, err := execute(tpm, buffer[:n], dial)
		if err != nil {
			return
		}
		if _, err := guest.Write(response); err != nil {
			return
		}
	}
}

// execute returns the response to a command.
func execute(tpm io.ReadWriter, command []byte, dial Dial) ([]byte, error) {
	needsSave := changesPersistentData(command)
	if needsSave {
		ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
		defer cancel()
		if !await(ctx, dial, Check) {
			return []byte(nvUnavailable), nil
		}
	}
	if _, err := tpm.Write(command); err != nil {
		return nil, fmt.Errorf("send the command: %w", err)
	}
	response := make([]byte, bufferBytes)
	n, err := tpm.Read(response)
	if err != nil {
		return nil, fmt.Errorf("read the response: %w", err)
	}
	succeeded := n >= headerBytes && binary.BigEndian.Uint32(response[codeOffset:]) == 0
	if needsSave && succeeded {
		// The change cannot be undone, so an error would mislead the guest. It waits, as it does for its disk.
		await(context.Background(), dial, Save)
	}
	return response[:n], nil
}

// changesPersistentData reports whether the purpose of a command is a change that outlasts a loss of power. Other commands
// also update the stored clock and counters, but must work while metald is down. The codes are from part 2 of the specification.
func changesPersistentData(command []byte) bool {
	const (
		firstCommand              = 0x11f // NV_UndefineSpaceSpecial
		hierarchyControl          = 0x121
		hierarchyChangeAuth       = 0x129
		createPrimary             = 0x131
		getCommandAuditDigest     = 0x133
		nvChangeAuth              = 0x13b
		setAlgorithmSet           = 0x13f
		setCommandCodeAuditStatus = 0x140

		platformHierarchy = 0x4000000c
	)
	if len(command) < headerBytes+4 { // all of these commands have a handle
		return false
	}
	switch code := binary.BigEndian.Uint32(command[codeOffset:]); code {
	case hierarchyControl, createPrimary, getCommandAuditDigest:
		return false
	case hierarchyChangeAuth:
		// The firmware sets the platform's password at each boot, and a reset clears it.
		return binary.BigEndian.Uint32(command[headerBytes:]) != platformHierarchy
	case setAlgorithmSet, setCommandCodeAuditStatus:
		return true
	default:
		return firstCommand <= code && code <= nvChangeAuth
	}
}

// await repeats a request until it succeeds or metald no longer needs it. It returns false if ctx is done first.
func await(ctx context.Context, dial Dial, request byte) bool {
	for {
		err := send(ctx, dial, request)
		if err == nil || errors.Is(err, os.ErrNotExist) {
			return true
		}
		select {
		case <-ctx.Done():
			return false
		case <-time.After(retryDelay):
		}
	}
}

func send(ctx context.Context, dial Dial, request byte) error {
	conn, err := dial(ctx)
	if err != nil {
		return fmt.Errorf("connect to metald: %w", err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	message := []byte{request}
	if _, err := conn.Write(message); err != nil {
		return fmt.Errorf("send the request: %w", err)
	}
	if _, err := conn.Read(message); err != nil {
		return fmt.Errorf("read the response: %w", err)
	}
	return nil
}
