package ui

import (
	"testing"
	"time"
)

func TestClip(t *testing.T) {
	for _, c := range []struct {
		in   string
		n    int
		want string
	}{
		{"abc", 5, "abc"}, {"abcdef", 3, "abc"}, {"✓✓✓✓", 2, "✓✓"}, {"\x1b[1mabcdef\x1b[0m", 3, "\x1b[1mabc\x1b[0m"}, {"", 3, ""},
	} {
		if got := clip(c.in, c.n); got != c.want {
			t.Errorf("clip(%q, %d) = %q, want %q", c.in, c.n, got, c.want)
		}
	}
}

func TestAge(t *testing.T) {
	for d, want := range map[time.Duration]string{
		-time.Second: "0s", 90 * time.Second: "90s", 5*time.Minute + 30*time.Second: "5m30s", 20 * time.Minute: "20m",
		3*time.Hour + 5*time.Minute: "3h5m", 30 * time.Hour: "30h", 72 * time.Hour: "3d", 3 * 365 * 24 * time.Hour: "3y",
	} {
		if got := Age(d); got != want {
			t.Errorf("%s: %s, want %s", d, got, want)
		}
	}
}
