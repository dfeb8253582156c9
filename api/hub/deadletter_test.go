package hub_test

import (
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
)

func TestPrintable(t *testing.T) {
	for text, want := range map[string]string{
		`{"é": "a\b"}`:     `{"é": "a\b"}`,
		"\x1b[2J\r\n\x00":  `\x1b[2J\r\n\x00`,
		"\u009b\u202e\x7f": `\u009b\u202e\x7f`,
		"\xff\xc3 \ufffd":  `\xff\xc3 ` + "\ufffd",
	} {
		if got := hubv1.Printable(text); got != want || hubv1.Printable(got) != got {
			t.Errorf("Printable(%q) = %q, want %q", text, got, want)
		}
	}
}
