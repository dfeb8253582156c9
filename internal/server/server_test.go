package server_test

import (
	"net"
	"os"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestMain(m *testing.M) { os.Exit(tofutest.Run(m)) }

func TestFailedStartCreatesNoAdmin(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	config := servertest.Config(t)
	config.Listen, config.AdminPassword = taken.Addr().String(), ""
	err = server.Run(t.Context(), config, nil)
	if err == nil || !strings.Contains(err.Error(), "address already in use") {
		t.Fatalf("Run = %v, want an address conflict", err)
	}
	// This logs in with the password of the second start.
	startOn(t, config.Data)
}

func startOn(t *testing.T, dir server.DataDir) *servertest.Server {
	t.Helper()
	config := servertest.Config(t)
	config.Data = dir
	return servertest.Start(t, config)
}
