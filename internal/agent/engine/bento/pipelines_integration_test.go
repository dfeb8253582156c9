//go:build integration

package bento_test

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestSubprocessesExitWithStream(t *testing.T) {
	n := newNode(t)
	marker := filepath.Join(t.TempDir(), "pid")
	r := n.start(`
input:
  subprocess: {name: sh, args: [-c, "echo $$ > ` + marker + `; trap '' TERM HUP; while :; do sleep 0.1; done"]}
output:
  drop: {}
`)
	pid := wait.Until(t, "the stream's process", func() (string, bool) {
		b, _ := os.ReadFile(marker)
		pid := strings.TrimSpace(string(b))
		return pid, pid != ""
	})
	n.kill(r)
	if _, err := os.Stat("/proc/" + pid); !errors.Is(err, os.ErrNotExist) {
		t.Error("a process outlived its stream")
	}
}

func TestListenFailure(t *testing.T) {
	n := newNode(t)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	r := n.start(httpPipeline(taken.Addr().String(), "http://127.0.0.1:1"))
	n.ended(r)
	select {
	case <-r.Ready():
		t.Error("stream became ready")
	default:
	}
	if f := r.Err(); f == nil || f.Class != hubv1.ClassTransient || f.Code != "listen_failed" || !strings.Contains(f.Message, "address already in use") {
		t.Errorf("failure = %+v", f)
	}
}
