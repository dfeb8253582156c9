//go:build integration && soak

//soak:part guests

package machine_test

import (
	"encoding/json"
	"fmt"
	"net"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	"freehold.dev/freehold/tools/guest/machine"
)

// hostKey returns the fingerprint of the guest's SSH host key.
func hostKey(t *testing.T, m *machine.Machine) string {
	t.Helper()
	var fingerprint string
	m.Until("the SSH server's key", func() error {
		_, err := ssh.Dial("tcp", m.SSH(), &ssh.ClientConfig{User: "root", HostKeyCallback: func(_ string, _ net.Addr, key ssh.PublicKey) error {
			fingerprint = ssh.FingerprintSHA256(key)
			return nil
		}})
		if err == nil {
			t.Fatal("SSH login succeeded without credentials")
		}
		if fingerprint == "" {
			return err
		}
		return nil
	})
	return fingerprint
}

// The journal continues without a gap, and the SSH host key is unchanged.
func TestStateSurvivesReboot(t *testing.T) {
	t.Parallel()
	disk := filepath.Join(t.TempDir(), "disk.qcow2")
	first := machine.Start(t, machine.Options{Kind: machine.Q35, Disk: disk})
	check(t, first)
	first.Post("/log?interval=1ms")
	waitForLines(t, first, 10)
	key := hostKey(t, first)
	first.PowerOff()

	second := machine.Start(t, machine.Options{Kind: machine.Q35, Disk: disk})
	waitForLines(t, second, 30)
	if again := hostKey(t, second); again != key {
		t.Errorf("the SSH server's key was %s, and is %s", key, again)
	}
	boots := map[string]bool{}
	for i, line := range strings.Split(second.Get("/log/lines"), "\n") {
		fields := strings.Fields(line)
		if len(fields) != 3 || fields[0] != strconv.Itoa(i+1) {
			t.Fatalf("line %d is %q", i+1, line)
		}
		boots[fields[1]] = true
	}
	if len(boots) != 2 || !boots[describe(t, second).BootID] {
		t.Errorf("boots in the log: %v", boots)
	}
}

func waitForLines(t *testing.T, m *machine.Machine, n int64) {
	t.Helper()
	m.Until("lines in the log", func() error {
		var status struct {
			On    bool
			Last  int64
			Error string
		}
		if err := json.Unmarshal([]byte(m.Get("/log")), &status); err != nil {
			return err
		}
		if status.Last < n || !status.On {
			return fmt.Errorf("%+v", status)
		}
		return nil
	})
}

func TestFirmwareBoot(t *testing.T) { bootEach(t, machine.BIOS, machine.UEFI) }
