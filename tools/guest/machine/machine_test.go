//go:build integration

package machine_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"freehold.dev/freehold/tools/guest/machine"
)

type description struct {
	Hostname  string   `json:"hostname"`
	BootID    string   `json:"boot_id"`
	Addresses []string `json:"addresses"`
	RootBytes int64    `json:"root_bytes"`
}

func describe(t *testing.T, m *machine.Machine) description {
	t.Helper()
	var d description
	if err := json.Unmarshal([]byte(m.Get("/")), &d); err != nil {
		t.Fatal(err)
	}
	return d
}

// The soak tier covers the other boot methods.
func TestKernelBoot(t *testing.T) {
	bootEach(t, machine.Q35)
}

func bootEach(t *testing.T, kinds ...machine.Kind) {
	t.Helper()
	for _, kind := range kinds {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			m := machine.Start(t, machine.Options{Kind: kind})
			check(t, m)
			m.PowerOff()
		})
	}
}

// check verifies the guest's network, root file system size and console shell.
func check(t *testing.T, m *machine.Machine) {
	t.Helper()
	var d description
	m.Until("an address by DHCP", func() error {
		if d = describe(t, m); !strings.Contains(fmt.Sprint(d.Addresses), "169.254.0.15/16") {
			return fmt.Errorf("addresses: %q", d.Addresses)
		}
		return nil
	})
	if d.Hostname != "guest" || d.BootID == "" {
		t.Errorf("unexpected description: %+v", d)
	}
	if d.RootBytes < 400<<20 {
		t.Errorf("the root file system has %d bytes on a disk of 512 MiB", d.RootBytes)
	}
	if got := m.Get("/dial?addr=127.0.0.1:7&send=hello") + m.Get("/dial?proto=udp&addr=127.0.0.1:7&send=again"); got != "helloagain" {
		t.Errorf("echo: %q", got)
	}
	if got := m.Get("/dial?proto=icmp&addr=127.0.0.1"); !strings.Contains(got, "1 packets received") {
		t.Errorf("ping: %q", got)
	}
	if got := m.Get("/try?url=http://127.0.0.1:8080/hostname"); got != "200 OK\nguest" {
		t.Errorf("try: %q", got)
	}
	m.Until("a shell on the console", func() error {
		if !strings.Contains(m.Console(), "root@guest:~# ") {
			return errors.New("no prompt")
		}
		return nil
	})
}
