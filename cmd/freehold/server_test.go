package main

import (
	"context"
	"net"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
)

// The first password is told once, when the server is ready.
func TestAServerThatDoesNotStartMakesNoAdministrator(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	s := settings{
		Data: t.TempDir(), Listen: taken.Addr().String(), PlainHTTP: true, Tofu: tofutest.Double, ApplyDeadline: 1, UnreachableFor: 1, LogLevel: "error",
	}
	err = runPlane(t.Context(), s, func(context.Context, *plane) error { return nil })
	if err == nil || !strings.Contains(err.Error(), "another program does already") {
		t.Fatal(err)
	}
	servedFrom(t, s.Data) // its administrator has the password of this start
}
