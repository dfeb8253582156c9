package services

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Server is a server on loopback that keeps its address and data across restarts.
type Server struct {
	// Address is host:port.
	Address string

	t     testing.TB
	start func() (stop func())
	stop  func()
}

// Start restarts the server after Stop, and waits until it accepts connections.
func (s *Server) Start() {
	s.t.Helper()
	s.stop = s.start()
	wait.NoError(s.t, "the server listens", func() error {
		c, err := new(net.Dialer).DialContext(s.t.Context(), "tcp", s.Address)
		if err != nil {
			return err
		}
		return c.Close()
	})
}

// Stop shuts the server down and closes its connections.
func (s *Server) Stop() {
	if s.stop != nil {
		s.stop()
		s.stop = nil
	}
}

func serve(t testing.TB, port string, start func() (stop func())) *Server {
	t.Helper()
	s := &Server{Address: "127.0.0.1:" + port, t: t, start: start}
	t.Cleanup(s.Stop)
	s.Start()
	return s
}

const firstPort, portCount = 10000, 20000

// Port returns an unused port below the ephemeral range, so that no client takes it while its server
// is stopped. Until the test ends, no other call returns that port, even in another process.
func Port(t testing.TB) string {
	t.Helper()
	var config net.ListenConfig
	for range portCount {
		port := strconv.Itoa(firstPort + rand.IntN(portCount))
		// The name of an abstract socket is unique within the network namespace, like a port.
		reservation, err := config.Listen(t.Context(), "unix", "@freehold-test-port-"+port)
		if err != nil {
			continue
		}
		t.Cleanup(func() { reservation.Close() })
		if l, err := config.Listen(t.Context(), "tcp", "127.0.0.1:"+port); err == nil {
			l.Close()
			return port
		}
	}
	t.Fatal("no unused port")
	return ""
}

// process returns a function that starts a command in dir. The command's output is logged if the
// test fails.
func process(t testing.TB, dir string, env []string, argv ...string) func() (stop func()) {
	t.Helper()
	owner := proctest.NewOwner(t, syscall.SIGTERM)
	return func() func() {
		cmd := exec.CommandContext(context.Background(), argv[0], argv[1:]...)
		cmd.Dir = dir
		cmd.Env = append([]string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir}, env...)
		p := owner.Start(t, cmd)
		return func() { _ = p.Stop(syscall.SIGTERM) }
	}
}

func writeFile(t testing.TB, path, format string, args ...any) string {
	t.Helper()
	if err := os.WriteFile(path, fmt.Appendf(nil, format, args...), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
