package guest_test

import (
	"context"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"testing"

	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// Subcommands of the test binary.
const (
	thawCommand   = "thaw"
	freezeCommand = "freeze" // a daemon that freezes a guest and then hangs
)

var subcommands = map[string]func(args []string) int{thawCommand: guest.ThawMain, freezeCommand: freezeMain}

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && subcommands[os.Args[1]] != nil {
		os.Exit(subcommands[os.Args[1]](os.Args[2:]))
	}
	os.Exit(m.Run())
}

func freezingGuests(base string) *guest.Guests {
	return guest.New(guest.Config{BaseDir: base, UIDBase: uidBase, Logger: slog.Default(), ThawCommand: []string{"/proc/self/exe", thawCommand}})
}

func freezeMain(args []string) int {
	if freezingGuests(args[0]).Freeze(context.Background(), fullData()) != nil {
		return 1
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	return 0
}

func TestThawReportsWhetherFrozen(t *testing.T) {
	_, base := newGuests(t)
	guests := freezingGuests(base)
	if guests.HasAgent(timeoutContext(t), fullData()) {
		t.Error("a stopped VM has an agent")
	}
	startAgent(t, base).run()
	pathtest.Must(t, guests.Freeze(timeoutContext(t), fullData()))
	for _, want := range []bool{true, false} {
		if got, err := guests.Thaw(timeoutContext(t), fullData()); got != want || err != nil {
			t.Errorf("Thaw = %v, %v; want %v", got, err, want)
		}
	}
}

func TestWatchdogThawsWhenDaemonIsKilled(t *testing.T) {
	_, base := newGuests(t)
	agent := startAgent(t, base).run()
	cmd := exec.CommandContext(t.Context(), "/proc/self/exe", freezeCommand, base)
	_, err := cmd.StdinPipe()
	pathtest.Must(t, err)
	daemon := proctest.Start(t, cmd)
	agent.await("guest-fsfreeze-freeze")
	if agent.count("guest-fsfreeze-thaw") > 0 {
		t.Error("thawed while the daemon is alive")
	}
	daemon.Kill()
	agent.await("guest-fsfreeze-thaw")
}
