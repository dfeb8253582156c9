package ui

import (
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/term"
)

// Text styles for [Screen.Paint].
const (
	Bold   = "1"
	Dim    = "2"
	Red    = "31"
	Green  = "32"
	Yellow = "33"
)

const frameInterval = 100 * time.Millisecond

// Screen maintains a redrawable status area below scrolling output. If the writer is not a
// terminal, there is no status area and no color.
type Screen struct {
	w     io.Writer
	tty   *os.File
	color bool
	drawn int // lines in the status area
}

// NewScreen returns a screen that honors $TERM and $NO_COLOR.
func NewScreen(w io.Writer, getenv func(string) string) *Screen {
	s := &Screen{w: w}
	if tty, ok := Terminal(w); ok && getenv("TERM") != "dumb" {
		s.tty = tty
		s.color = getenv("NO_COLOR") == ""
	}
	return s
}

// Terminal reports whether a reader or writer is a terminal, and returns its file.
func Terminal(stream any) (*os.File, bool) {
	f, ok := stream.(*os.File)
	return f, ok && term.IsTerminal(int(f.Fd()))
}

// IsTerminal reports whether the screen has a status area.
func (s *Screen) IsTerminal() bool { return s.tty != nil }

// Size returns the terminal's size, or 80 and 0 if it is unknown.
func (s *Screen) Size() (width, height int) {
	width, height, err := term.GetSize(int(s.tty.Fd()))
	if err != nil || width <= 0 {
		return 80, 0
	}
	return width, height
}

// Println erases the status area and prints a permanent line.
func (s *Screen) Println(line string) { _, _ = io.WriteString(s.w, s.erase()+line+"\n") }

// Draw replaces the status area.
func (s *Screen) Draw(lines []string) {
	if !s.IsTerminal() {
		return
	}
	width, height := s.Size()
	if height > 1 && len(lines) >= height {
		lines = lines[:height-1] // lines that scroll off the screen cannot be erased
	}
	var b strings.Builder
	b.WriteString(s.erase())
	for _, line := range lines {
		b.WriteString(clip(line, width-1) + "\n")
	}
	s.drawn = len(lines)
	_, _ = io.WriteString(s.w, b.String())
}

// erase returns the escape sequence that moves the cursor to the top of the status area and clears the
// screen from there. It marks the area as empty, so the caller must write the sequence.
func (s *Screen) erase() string {
	n := s.drawn
	if n == 0 {
		return ""
	}
	s.drawn = 0
	return fmt.Sprintf("\x1b[%dA\x1b[J", n)
}

// Paint styles text if color is enabled.
func (s *Screen) Paint(style, text string) string {
	if !s.color || text == "" {
		return text
	}
	return "\x1b[" + style + "m" + text + "\x1b[0m"
}

// Spinner returns the spinner frame for the elapsed time.
func (s *Screen) Spinner(elapsed time.Duration) string {
	frames := []rune("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏")
	return s.Paint(Yellow, string(frames[int(elapsed/frameInterval)%len(frames)]))
}

// Spin shows a spinner until stop is called.
func (s *Screen) Spin(label string) (stop func()) {
	start := time.Now()
	done := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			select {
			case <-done:
				s.Draw(nil)
				return
			case <-time.After(frameInterval):
				elapsed := time.Since(start)
				s.Draw([]string{s.Spinner(elapsed) + " " + label + "  " + s.Paint(Dim, Elapsed(elapsed))})
			}
		}
	})
	return func() {
		close(done)
		wg.Wait()
	}
}

// clip truncates a line to a number of columns and preserves its escape sequences.
func clip(line string, columns int) string {
	escaped := false
	return strings.Map(func(r rune) rune {
		switch {
		case escaped || r == '\x1b':
			escaped = r != 'm' // 'm' ends a style sequence
		case columns <= 0:
			return -1
		default:
			columns--
		}
		return r
	}, line)
}
