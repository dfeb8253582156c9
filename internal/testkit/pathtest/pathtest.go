// Package pathtest provides awkward directories and umasks in which to run the binaries.
package pathtest

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// Special is a file name with characters that are special to shells, globs, URLs, SQLite, HCL, QEMU
// and systemd.
const Special = `a b?c=d#e%41,f:g"h'i$j${k%{l*m[n\o|é世`

// Environment is a way to run a binary.
type Environment struct {
	Name, Umask string
	// Dir is the name of the directory that contains all files.
	Dir string
	// Cwd is the working directory, relative to the parent of Dir. That parent also contains two
	// symbolic links: "link" points to Dir, and "inner" to a subdirectory of Dir.
	Cwd string
	// Prefix is the path from Cwd to Dir.
	Prefix string
}

// Environments covers each kind of name, spelling and umask once.
var Environments = []Environment{
	{Name: "spaces", Umask: "000", Dir: "my files", Cwd: "my files", Prefix: ""},
	{Name: "special", Umask: "0777", Dir: Special, Cwd: ".", Prefix: "inner/../"},
	{Name: "long", Umask: "0277", Dir: strings.Repeat("long", 50), Cwd: "inner", Prefix: "../"},
	{Name: "linked", Umask: "027", Dir: "[target]", Cwd: ".", Prefix: "./link//"},
}

// Site is an [Environment] whose directories exist.
type Site struct {
	Environment
	// Root is the absolute path of Dir.
	Root string
}

// TempDir is like [testing.T.TempDir], but other users can search the directory.
func TempDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "paths")
	Must(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	Must(t, os.Chmod(dir, 0o711))
	return dir
}

// Create creates the environment's directories and links.
func (e Environment) Create(t testing.TB) *Site {
	t.Helper()
	parent := TempDir(t)
	s := &Site{Environment: e, Root: filepath.Join(parent, e.Dir)}
	Must(t, os.Mkdir(s.Root, 0o711), os.Chmod(s.Root, 0o711), os.Mkdir(s.Abs("sub"), 0o700),
		os.Symlink(e.Dir, filepath.Join(parent, "link")), os.Symlink(s.Abs("sub"), filepath.Join(parent, "inner")))
	return s
}

// Abs returns the absolute path of a file in the site.
func (s *Site) Abs(name string) string { return filepath.Join(s.Root, name) }

// Rel returns the path of a file in the site for a [Site.Command].
func (s *Site) Rel(name string) string { return s.Prefix + name }

// Command returns a command that runs with the site's umask and working directory.
func (s *Site) Command(argv ...string) *exec.Cmd {
	cmd := exec.Command("/bin/sh", append([]string{"-c", "umask " + s.Umask + `; exec "$0" "$@"`}, argv...)...) //nolint:noctx // the caller ends it
	cmd.Dir = filepath.Join(filepath.Dir(s.Root), s.Cwd)
	cmd.Env = append(os.Environ(), "PWD="+cmd.Dir)
	return cmd
}

// CheckModes checks the permissions of each file in the named directory tree. A file must be readable
// by its owner, must not be world-writable, and must have none of the bits that forbidden returns.
func (s *Site) CheckModes(t testing.TB, name string, forbidden func(fs.FileInfo) fs.FileMode) {
	t.Helper()
	_, err := os.Stat(s.Abs(name))
	Must(t, err, filepath.Walk(s.Abs(name), func(path string, info fs.FileInfo, err error) error {
		if os.IsNotExist(err) { // a temporary file
			return nil
		}
		if err != nil || info.Mode()&fs.ModeSymlink != 0 {
			return err
		}
		tooOpen := info.Mode()&(0o002|forbidden(info)) != 0
		unreadable := info.Mode()&0o400 == 0
		if tooOpen || unreadable {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		return nil
	}))
}

// Must ends the test if there is an error.
func Must(t testing.TB, errs ...error) {
	t.Helper()
	for _, err := range errs {
		if err != nil {
			t.Fatal(err)
		}
	}
}
