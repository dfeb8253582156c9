package agent

import (
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"
)

func TestLostDatabaseRequiresEnrollment(t *testing.T) {
	c := Config{Data: t.TempDir(), Logger: slog.New(slog.DiscardHandler)}
	open := func(enrolling bool) error {
		s, err := c.openStore(t.Context(), enrolling)
		if err != nil {
			return err
		}
		return s.Close()
	}
	if err := errors.Join(open(false), os.Truncate(c.database(), 5000)); err != nil {
		t.Fatal(err)
	}
	if err := open(false); err == nil || !strings.Contains(err.Error(), "freehold enroll node") {
		t.Errorf("run: %v", err)
	}
	if err := errors.Join(open(true), open(false)); err != nil {
		t.Errorf("enroll, then run: %v", err)
	}
	if _, err := os.Stat(c.database() + ".damaged"); err != nil {
		t.Error(err)
	}
}
