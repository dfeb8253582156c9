package server_test

import (
	"strings"
	"testing"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestResetPassword(t *testing.T) {
	dir := server.DataDir(t.TempDir())
	if _, err := server.ResetPassword(t.Context(), server.Storage{Data: dir}, "admin"); err == nil || !strings.Contains(err.Error(), "no server database") {
		t.Errorf("empty directory: %v", err)
	}
	startOn(t, dir).Stop()
	if _, err := server.ResetPassword(t.Context(), server.Storage{Data: dir}, "nobody"); err == nil || !strings.Contains(err.Error(), `"nobody"`) {
		t.Errorf("unknown user: %v", err)
	}
	password, err := server.ResetPassword(t.Context(), server.Storage{Data: dir}, "admin")
	if err != nil {
		t.Fatal(err)
	}

	config := servertest.Config(t)
	config.Data, config.AdminPassword = dir, password
	admin := servertest.Start(t, config).Admin
	if caller, err := admin.Whoami(t.Context()); err != nil || caller.Role != "admin" {
		t.Errorf("new password: %+v, %v", caller, err)
	}
	if _, err := admin.Login(t.Context(), "admin", servertest.Password); !client.IsUnauthorized(err) {
		t.Errorf("old password: %v", err)
	}
}
