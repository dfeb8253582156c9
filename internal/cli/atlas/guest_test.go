package atlas

import "testing"

func TestWantsTerminal(t *testing.T) {
	for _, c := range []struct {
		flags          sshFlags
		command        string
		terminal, want bool
	}{
		{sshFlags{}, "", true, true},
		{sshFlags{}, "", false, false},
		{sshFlags{}, "top", true, false},
		{sshFlags{tty: 1}, "top", true, true},
		{sshFlags{tty: 1}, "top", false, false},
		{sshFlags{tty: 2}, "top", false, true},
		{sshFlags{noTTY: true}, "", true, false},
	} {
		if got := c.flags.wantsTerminal(c.command, c.terminal); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}

func TestEscapeFilter(t *testing.T) {
	in := []byte("\x1bc\x1b[2J[\x1b[0;32m OK \x1b(B]\té\r\n\x1b]0;title\a# \x1b[6n\x1bP+q\x1b\\x\x1b]broken\nend")
	for split := range in {
		var f escapeFilter
		if got := string(f.plain(in[:split])) + string(f.plain(in[split:])); got != "[ OK ]\té\n# x\nend" {
			t.Errorf("split at %d: %q", split, got)
		}
	}
}
