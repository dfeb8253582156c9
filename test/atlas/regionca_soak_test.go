//go:build integration && soak

//soak:part host-faults

package atlas

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// awaitRotation waits until the status of the CA mentions text.
func (s sandbox) awaitRotation(text string) {
	s.Helper()
	s.Log(wait.Until(s, "the CA's status mentions "+text, func() (string, bool) {
		status := s.freehold("rotate region-ca --status")
		return status, strings.Contains(status, text)
	}))
}

func (s sandbox) joinAgain(host string) ([]byte, error) {
	s.Helper()
	h, err := client.Hosts(s.client).Get(s.Context(), host)
	s.must(err)
	token, err := client.HostTokens(s.client).Create(s.Context(), &atlasv1.HostToken{})
	s.must(err)
	return s.metaldIn(s.namespace(host), "join", "--force", "--name", host, "--base-dir", s.baseDir(host),
		"--server", h.Status.Registration.ServerURL, "--token", token.Status.Token).CombinedOutput()
}

func TestRegionCARotationUnderFaults(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --wait", small)
	boot := s.get("a", "/boot-id")
	leak := s.stealBackup()

	s.run("kills, migrations and a thief that poses as a host", func(s sandbox) {
		s.freehold("rotate region-ca")
		s.killHosts()
		s.killServer()
		s.freehold("wait host/h1 host/h2 vm/a --for=ready")
		s.awaitRotation("Complete")
		leak.requireRefused("h1")

		leak := s.stealBackup()
		lingering := leak.dial("h1", pki.Node)
		if !isServed(lingering) {
			s.Fatal("h1 refuses the CA before the rotation")
		}
		s.freehold("rotate region-ca")
		wait.Until(s, "the rotation waits for the connection", func() (string, bool) {
			isServed(lingering) // keeps it from being idle
			s.freehold("migrate vm a --wait")
			status := s.freehold("rotate region-ca --status")
			return status, strings.Contains(status, "--interrupt-transfers")
		})
		s.Log(s.freehold("rotate region-ca --interrupt-transfers --wait"))
		if isServed(lingering) {
			s.Error("h1 still serves a connection of the old CA")
		}
	})

	s.run("a skipped host catches up by itself", func(s sandbox) {
		leak := s.stealBackup()
		other := map[string]string{"h1": "h2", "h2": "h1"}[s.vm("a").Host]
		plug := s.unplug(other)
		s.freehold("rotate region-ca")
		s.awaitRotation("--skip-offline")
		s.Log(s.freehold("rotate region-ca --skip-offline --wait"))
		plug()
		s.freehold("wait host/%s --for=ready", other)
		leak.requireRefused(other)
		s.freehold("migrate vm a --wait")
	})

	s.run("a backup from before a rotation is restored", func(s sandbox) {
		leak := s.stealBackup()
		s.freehold("rotate region-ca --wait")
		w := s.replaceServer(leak.restored, "a")
		s.awaitRotation("the database is older than a rotation")
		if out, err := s.joinAgain("h1"); err == nil || !strings.Contains(string(out), "has been replaced") {
			s.Fatalf("a join to the old CA: %v\n%s", err, out)
		}
		leak.requireRefused("h1")
		s.Log(s.freehold("rotate region-ca --skip-offline --wait"))
		for _, host := range hosts {
			if out, err := s.joinAgain(host); err != nil {
				s.Fatalf("join %s again: %v\n%s", host, err, out)
			}
			leak.requireRefused(host)
		}
		s.freehold("wait host/h1 host/h2 vm/a --for=ready")
		w.Finish(workload.Limits{})
		s.freehold("migrate vm a --wait")
	})
	if s.get("a", "/boot-id") != boot {
		t.Error("the guest rebooted")
	}
}
