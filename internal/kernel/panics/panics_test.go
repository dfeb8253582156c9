package panics

import (
	"io"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"
)

func explode() error { panic("boom") }

func TestResumeKeepsOriginalStack(t *testing.T) {
	err := Catch(func() error {
		Resume(io.EOF) // not a panic
		var g errgroup.Group
		g.Go(Guard(explode))
		Resume(g.Wait())
		return nil
	})
	if p := From(err); p == nil || p.Value != "boom" || !strings.Contains(p.Stack, "explode") {
		t.Errorf("got %#v", err)
	}
}
