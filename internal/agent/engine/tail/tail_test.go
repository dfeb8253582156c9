package tail

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz"

	"freehold.dev/freehold/internal/testkit/bubble"
)

const logName = "app.log"

// fixture is a directory of logs and a reader of logName.
type fixture struct {
	*testing.T
	dir    string
	config Config
	reader *Reader
}

type quiet struct{}

func (quiet) Warnf(string, ...any)  {}
func (quiet) Errorf(string, ...any) {}

func run(t *testing.T, name string, test func(*fixture)) {
	t.Run(name, func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			f := &fixture{T: t, dir: t.TempDir()}
			f.config = Config{Path: f.path(logName), StateDir: t.TempDir(), PollInterval: time.Second, Logger: quiet{}, OnLoss: func(error) {}}
			defer f.stop()
			test(f)
		})
	})
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) path(name string) string { return filepath.Join(f.dir, name) }

func (f *fixture) start() {
	f.Helper()
	if f.reader == nil {
		r, err := Open(f.config)
		f.must(err)
		f.reader = r
	}
}

func (f *fixture) stop() {
	if f.reader != nil {
		f.must(f.reader.Close())
		f.reader = nil
	}
}

// crash stops the reader without saving.
func (f *fixture) crash() {
	if f.reader != nil {
		close(f.reader.closed)
		f.reader.poller.Wait()
		f.reader.release()
		f.reader = nil
	}
}

func (f *fixture) write(name, text string) {
	file, err := os.OpenFile(f.path(name), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	f.must(err)
	defer file.Close()
	_, err = file.WriteString(text)
	f.must(err)
}

// compress replaces a file with an archive that has the same modification time, as logrotate does.
func (f *fixture) compress(name, format string) {
	data, err := os.ReadFile(f.path(name))
	f.must(err)
	info, err := os.Stat(f.path(name))
	f.must(err)
	var packed bytes.Buffer
	var w io.WriteCloser
	switch format {
	case "zst":
		w, err = zstd.NewWriter(&packed)
	case "xz":
		w, err = xz.NewWriter(&packed)
	default:
		w = gzip.NewWriter(&packed)
	}
	f.must(err)
	_, err = w.Write(data)
	f.must(errors.Join(err, w.Close()))
	f.write(name+"."+format, packed.String())
	f.must(os.Chtimes(f.path(name+"."+format), time.Time{}, info.ModTime()))
	f.must(os.Remove(f.path(name)))
}

// do runs a script of file operations that are separated by semicolons. A comma stands for a newline.
func (f *fixture) do(script string) {
	f.Helper()
	for command := range strings.SplitSeq(script, ";") {
		switch w := strings.Fields(strings.ReplaceAll(command, "$", logName)); w[0] {
		case "add":
			f.write(w[1], strings.ReplaceAll(w[2], ",", "\n"))
		case "mv":
			f.must(os.Rename(f.path(w[1]), f.path(w[2])))
		case "ln":
			f.must(os.Symlink(w[1], f.path(w[2])))
		case "cp":
			data, err := os.ReadFile(f.path(w[1]))
			f.must(err)
			f.must(os.WriteFile(f.path(w[2]), data, 0o600))
		case "gz", "zst", "xz":
			f.compress(w[1], w[0])
		case "rm":
			f.must(os.Remove(f.path(w[1])))
		case "empty":
			f.must(os.WriteFile(f.path(w[1]), nil, 0o600))
		case "poll":
			<-time.After(1001 * time.Millisecond)
		default:
			f.Fatalf("unknown command %q", command)
		}
	}
}

// read returns the available lines, with LOST for a loss. It acknowledges all but the rejected ones.
func (f *fixture) read(rejected ...string) (lines []string) {
	f.start()
	ctx, cancel := context.WithTimeout(f.Context(), 2*partialAfter+time.Millisecond)
	defer cancel()
	for {
		line, err := f.reader.Next(ctx)
		if errors.Is(err, context.DeadlineExceeded) {
			return lines
		}
		if errors.Is(err, ErrLost) {
			lines = append(lines, "LOST")
			continue
		}
		f.must(err)
		lines = append(lines, string(line.Text))
		if !slices.Contains(rejected, string(line.Text)) {
			line.Ack()
		}
	}
}

func (f *fixture) want(want string, rejected ...string) {
	f.Helper()
	if got := strings.Join(f.read(rejected...), " "); got != want {
		f.Fatalf("lines = %.200q, want %.200q", got, want)
	}
}

func TestRotation(t *testing.T) {
	for name, c := range map[string]struct{ script, want, wantIfStopped string }{
		"append":                 {script: "add $ c,,d,", want: "c d"},
		"rename":                 {script: "add $ c,; mv $ $.1; add $ d,", want: "c d"},
		"rename without create":  {script: "add $ c,; mv $ $.1", want: "c"},
		"rename to any name":     {script: "add $ c,; mv $ archive; add $ d,", want: "c d"},
		"same content again":     {script: "mv $ $.1; add $ a,b,", want: "a b"},
		"several renames":        {script: "add $ c,; mv $ $.3; add $.2 d,; add $.1 e,; add $ f,", want: "c d e f"},
		"dates":                  {script: "mv $ $-20260101; add app-2026-01-02.log c,; add $-20260103 d,; add $ e,", want: "c d e"},
		"other naming scheme":    {script: "add $ c,; mv $ app.2.log; add app.1.log d,; add $ e,", want: "c d e"},
		"unrelated files":        {script: "add app-2.log x,; add $2 x,; add app-2.log.1.gz x,; mv $ $.1; add $ c,", want: "c"},
		"late writer":            {script: "mv $ $.1; add $ d,; poll; add $.1 c,; poll", want: "c d"},
		"unterminated line":      {script: "add $ c; mv $ $.1; empty $", want: "c"},
		"copytruncate":           {script: "add $ c,; cp $ $.1; poll; empty $; add $ d,e,f,g,", want: "c d e f g"},
		"copytruncate twice":     {script: "add $ c,; cp $ $.2; empty $; add $ d,; cp $ $.1; empty $; add $ e,", want: "c d e"},
		"copy over an old file":  {script: "add $ c,; cp $ $.9; empty $; add $ d,", want: "c d"},
		"hole after truncation":  {script: "cp $ $.1; empty $; add $ \x00\x00\x00\x00c,", want: "c"},
		"same inode and size":    {script: "empty $; add $ a,c,", want: "LOST a c"},
		"compressed":             {script: "add $ c,; mv $ $.1; gz $.1; add $ d,", want: "c d"},
		"several compressed":     {script: "add $ c,; mv $ $.3; xz $.3; add $.2 d,; zst $.2; add $.1 e,; add $ f,", want: "c d e f"},
		"copy compressed":        {script: "add $ c,; cp $ $-20260101; empty $; gz $-20260101; add $ d,", want: "c d"},
		"old file compressed":    {script: "mv $.10.gz $.11.gz; gz $.9; add $ c,", want: "c"},
		"being compressed":       {script: "add $ c,; mv $ $.1; add $.1.gz x; add $ d,", want: "c d"},
		"damaged archive":        {script: "mv $ $.2; add $.1.gz x; add $ d,", want: "LOST d"},
		"unknown compression":    {script: "add $ c,; add $.1.lz x; rm $; add $ d,e,f,", want: "c d e f", wantIfStopped: "LOST d e f"},
		"deleted while blocked":  {script: "rm $; add $ c,; poll; rm $; add $ d,", want: "c d", wantIfStopped: "LOST d"},
		"old file deleted":       {script: "rm $.9; add $ c,", want: "c"},
		"copied to a new inode":  {script: "cp $ new; mv new $; add $ c,", want: "a b c", wantIfStopped: "c"},
		"link with a new target": {script: "mv $ one; ln one $; poll; add one c,; add two d,; rm $; ln two $", want: "c d"},
	} {
		for _, stopped := range []bool{false, true} {
			run(t, fmt.Sprintf("%s, stopped=%t", name, stopped), func(f *fixture) {
				f.do("add $.10 older,; gz $.10; add $.9 old,; add $ a,b,")
				f.want("a b")
				want := c.want
				if stopped {
					f.stop()
				}
				if stopped && c.wantIfStopped != "" {
					want = c.wantIfStopped
				}
				f.do(c.script)
				f.want(want)
				f.stop()
				f.want("")
			})
		}
	}
}

func TestPosition(t *testing.T) {
	run(t, "only unacknowledged lines repeat", func(f *fixture) {
		f.do("add $ a,b,c,")
		f.want("a b c", "b")
		f.crash()
		f.do("mv $ $.1; add $ d,")
		f.want("b d", "b")
		f.stop()
		f.do("rm $.1")
		f.want("LOST")
	})
	run(t, "pending lines are found in an archive", func(f *fixture) {
		long := strings.Repeat("x", 3*chunkSize)
		f.do("add $ a," + long + ",b,c,")
		f.want("a "+long+" b c", "a", "b")
		f.do("mv $ $.1; gz $.1; empty $; poll; poll")
		f.crash()
		f.want("a b", "b")
		f.stop()
		f.do("mv $.1.gz $.2.gz; add $ d,; mv $ $.1; gz $.1; empty $")
		f.want("b d")
	})
	run(t, "the end applies once", func(f *fixture) {
		f.config.FromEnd = true
		f.do("add $ a,par")
		f.start()
		f.crash()
		f.do("add $ tial,b,c")
		f.want("partial b")
		f.stop()
		f.write(logName, "d\r\n")
		f.want("cd")
	})
	run(t, "the file appears later", func(f *fixture) {
		f.config.FromEnd = true
		f.start()
		f.crash()
		f.do("add $.1 a,; add $ b,")
		f.want("a b")
	})
	run(t, "the directory is mounted late", func(f *fixture) {
		f.do("add $ a,")
		f.want("a")
		f.stop()
		f.must(os.Rename(f.dir, f.dir+"-away"))
		f.want("")
		f.must(os.Rename(f.dir+"-away", f.dir))
		f.do("add $ b,")
		f.want("b")
	})
	run(t, "the file grows between copy and truncation", func(f *fixture) {
		f.do("add $ a,")
		f.want("a")
		f.do("cp $ $.1; add $ b,")
		f.want("b")
		f.do("empty $; add $ c,")
		f.want("c")
	})
	run(t, "a long header repeats", func(f *fixture) {
		header := strings.Repeat("h", 2*chunkSize)
		f.write(logName, header+"\na\n")
		f.want(header + " a")
		f.stop()
		f.do("cp $ $.1; empty $; add $ " + header + ",b,")
		f.want(header + " b")
	})
	run(t, "numbered neighbors rotate too", func(f *fixture) {
		f.config.Path = f.path("w1.log")
		f.do("add w1.log a,")
		f.want("a")
		f.stop()
		f.do("mv w1.log w1.log.1; add w2.log.1 x,; add w10.log.1 x,; add w1.log b,")
		f.want("b")
	})
	run(t, "a link skips a dated file", func(f *fixture) {
		f.do("add w1-20260101 a,; ln w1-20260101 $")
		f.want("a")
		f.stop()
		f.do("add w1-20260102 b,; add w2-20260102 x,; add w1-20260103 c,; rm $; ln w1-20260103 $")
		f.want("b c")
	})
	run(t, "deleted files are closed", func(f *fixture) {
		f.do("add $ a,")
		f.want("a")
		f.do("rm $; empty $")
		<-time.After(2 * closeAfter)
		f.reader.mu.Lock()
		defer f.reader.mu.Unlock()
		if n := len(f.reader.cursors); n != 1 {
			f.Errorf("%d files are open", n)
		}
	})
	run(t, "one reader for each path", func(f *fixture) {
		f.start()
		if _, err := Open(f.config); err == nil {
			f.Fatal("a second reader shares the position")
		}
	})
}

func TestRandomHistories(t *testing.T) {
	seeds := uint64(300)
	if testing.Short() {
		seeds = 20
	}
	for seed := range seeds {
		run(t, fmt.Sprint(seed), func(f *fixture) {
			random := rand.New(rand.NewPCG(seed, 0))
			var want, got []string
			rotated := 0
			methods := [][]string{{"mv", "cp"}, {"mv", "mv"}, {"mv", "cp"}, {"cp", "cp"}}[seed%4]
			firstCompressed := []int{1, 2, 100}[seed%3]
			f.do("empty $")
			f.start()
			for step := range 60 {
				switch n := random.IntN(10); n {
				case 0, 1:
					for i := rotated; i > 0; i-- {
						suffix := ""
						if i >= firstCompressed {
							suffix = ".gz"
						}
						f.do(fmt.Sprintf("mv $.%d%s $.%d%[2]s", i, suffix, i+1))
					}
					f.do(methods[n] + " $ $.1; empty $")
					rotated++
					if rotated >= firstCompressed {
						f.do(fmt.Sprint("gz $.", firstCompressed))
					}
				case 2:
					f.stop()
				case 3:
					f.crash()
				case 4:
					f.start()
					f.do("poll")
				case 5:
					got = append(got, f.read()...)
				default:
					want = append(want, fmt.Sprint(step))
					f.write(logName, fmt.Sprintln(step))
				}
			}
			got = append(got, f.read()...)
			if methods[0] != methods[1] && rotated >= firstCompressed {
				// A file that is copied, renamed and deleted between two polls is read before its copy.
				slices.Sort(got)
				slices.Sort(want)
			}
			if !slices.Equal(got, want) {
				f.Errorf("lines = %v, want %v", got, want)
			}
		})
	}
}
