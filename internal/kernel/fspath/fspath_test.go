package fspath

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

// enterTree changes to ROOT/a/b by way of a link, and returns ROOT.
func enterTree(t *testing.T) string {
	t.Helper()
	root, err := filepath.EvalSymlinks(t.TempDir())
	pathtest.Must(t, err, os.MkdirAll(root+"/a/b", 0o700), os.MkdirAll(root+"/c/d", 0o700), os.WriteFile(root+"/c/file", nil, 0o600))
	for name, target := range map[string]string{
		"cwd": "a/b", "a/b/dir": "../../c/d", "a/b/file": root + "/c/file", "a/b/chain": "dir/../dangling", "c/dangling": "new", "a/b/loop": "loop",
	} {
		pathtest.Must(t, os.Symlink(target, filepath.Join(root, name)))
	}
	t.Chdir(root + "/cwd")
	return root
}

func TestResolution(t *testing.T) {
	root := enterTree(t)
	const fails = ""
	for _, c := range []struct{ path, abs, real, target string }{
		{"x", "/a/b/x", "/a/b/x", "/a/b/x"},
		{"./x//", "/a/b/x", "/a/b/x", fails},
		{"../x", "/a/x", "/a/x", "/a/x"},
		{"dir/../x", "/c/x", "/c/x", "/c/x"},
		{root + "/cwd/../x", "/a/x", "/a/x", "/a/x"},
		{"dir/x/y", "/a/b/dir/x/y", "/c/d/x/y", fails},
		{"missing/../x", "/a/b/x", "/a/b/x", fails},
		{"dir", "/a/b/dir", "/c/d", fails},
		{"file", "/a/b/file", "/c/file", "/c/file"},
		{"chain", "/a/b/chain", fails, "/c/new"},
		{"chain/x", "/a/b/chain/x", fails, fails},
		{"loop", "/a/b/loop", fails, fails},
	} {
		check := func(name string, f func(string) (string, error), want string) {
			got, err := f(c.path)
			if err == nil && name == "Target" && !filepath.IsAbs(got) {
				got = filepath.Join(root, "a/b", got)
			}
			if (err != nil) != (want == fails) || err == nil && got != root+want {
				t.Errorf("%s(%q) = %q, %v; want %q", name, c.path, got, err, want)
			}
		}
		check("Abs", Abs, c.abs)
		check("Real", Real, c.real)
		check("Target", Target, c.target)
	}
	if got, err := Target(os.DevNull); err == nil {
		t.Errorf("Target of a device = %q", got)
	}
}

// foreignLink is a link that belongs to another user.
type foreignLink struct{ fs.FileInfo }

func (foreignLink) Sys() any { return &syscall.Stat_t{Uid: uint32(os.Geteuid()) + 1} }

func TestForeignLinkInSharedDirectoryIsNotFollowed(t *testing.T) {
	dir := t.TempDir()
	if !mayFollow(dir, foreignLink{}) {
		t.Error("a link in a private directory is not followed")
	}
	pathtest.Must(t, os.Chmod(dir, 0o777|fs.ModeSticky), os.Symlink("target", dir+"/link"))
	if mayFollow(dir, foreignLink{}) {
		t.Error("another user's link is followed")
	}
	if _, err := Target(dir + "/link"); err != nil {
		t.Errorf("own link: %v", err)
	}
	if os.Lchown(dir+"/link", os.Geteuid()+1, -1) == nil { // requires root
		if _, err := Target(dir + "/link"); !errors.Is(err, fs.ErrPermission) {
			t.Errorf("another user's link: %v", err)
		}
	}
}

func TestGlobIgnoresPatternsInDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), pathtest.Special)
	pathtest.Must(t, os.MkdirAll(dir+"/a/b.x", 0o700))
	if got, err := Glob(dir, "*/*.x"); err != nil || !slices.Equal(got, []string{dir + "/a/b.x"}) {
		t.Errorf("Glob = %q, %v", got, err)
	}
}

func TestQuote(t *testing.T) {
	for _, path := range []string{"", "a b", "~", "a;b", pathtest.Special} {
		if got, err := exec.Command("sh", "-c", "printf '<%s>' "+Quote(path)).Output(); err != nil || string(got) != "<"+path+">" {
			t.Errorf("the shell reads %s as %s, %v", Quote(path), got, err)
		}
	}
	if got := Quote("/var/lib/freehold-agent"); got != "/var/lib/freehold-agent" {
		t.Errorf("a plain path is quoted: %s", got)
	}
}

func TestSocketOfAnyLength(t *testing.T) {
	parent := pathtest.TempDir(t)
	for _, length := range []int{MaxSocket, MaxSocket + 1, 250} {
		path := filepath.Join(parent, strings.Repeat("d", max(1, length-len(parent+"//s"))), "s")
		pathtest.Must(t, os.MkdirAll(filepath.Dir(path), 0o700))
		l, err := Listen(t.Context(), path)
		pathtest.Must(t, err)
		conn, err := Dial(t.Context(), path)
		pathtest.Must(t, err)
		pathtest.Must(t, conn.Close(), l.Close(), os.Remove(path))
	}
}

func TestInitProcess(t *testing.T) {
	root := enterTree(t)
	defer syscall.Umask(syscall.Umask(0))
	for inherited, want := range map[int]int{0: 0o022, 0o002: 0o002, 0o007: 0o007, 0o027: 0o027, 0o277: 0o077, 0o777: 0o077} {
		syscall.Umask(inherited)
		InitProcess(InheritUmask)
		if got := syscall.Umask(0); got != want {
			t.Errorf("umask %03o became %03o, want %03o", inherited, got, want)
		}
	}
	for _, c := range []struct{ name, value, want string }{
		{"TMPDIR", "tmp", root + "/a/b/tmp"},
		{"HOME", root + "/cwd/..", root + "/a"},
		{"XDG_DATA_HOME", "", ""},
		{"PATH", "/bin::../bin", "/bin::" + root + "/a/bin"},
		{"OS_CACERT", "file", root + "/a/b/file"},
		{"OS_KEY", "-----BEGIN", "-----BEGIN"},
	} {
		t.Setenv(c.name, c.value)
		if InitProcess(PrivateUmask); os.Getenv(c.name) != c.want {
			t.Errorf("%s=%s became %q, want %q", c.name, c.value, os.Getenv(c.name), c.want)
		}
	}
}
