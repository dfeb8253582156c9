package settings

import (
	"fmt"
	"os"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// MaxDataDir is the maximum length in bytes of the path of a directory that contains a database.
// SQLite's limit is 512, including the names of the files.
const MaxDataDir = 450

// PathFlag defines a flag that names a file or directory. [Load] and [ResolvePaths] make its value
// absolute. They keep symbolic links, so that a link can be pointed to a renewed file.
func PathFlag(f *pflag.FlagSet, name, usage string) {
	f.String(name, "", usage)
	_ = cobra.MarkFlagFilename(f, name) // fails only for an undefined flag
}

// DataDirFlag defines a flag that names a data directory. [Load] and [ResolvePaths] also resolve its
// symbolic links, so that every spelling of the directory yields the same path, and changing a link has
// no effect while the directory is in use.
func DataDirFlag(f *pflag.FlagSet, name, value, usage string) {
	f.String(name, value, usage)
	_ = cobra.MarkFlagDirname(f, name) // fails only for an undefined flag
}

// IsPath reports whether [PathFlag] or [DataDirFlag] defined the flag.
func IsPath(f *pflag.Flag) bool {
	_, ok := f.Annotations[cobra.BashCompFilenameExt]
	return ok || isDataDir(f)
}

func isDataDir(f *pflag.Flag) bool {
	_, ok := f.Annotations[cobra.BashCompSubdirsInDir]
	return ok
}

// ResolvePaths resolves the values of the path flags in place, for commands that do not use [Load].
func ResolvePaths(flags *pflag.FlagSet) error {
	for _, f := range pathFlags(flags) {
		path, err := resolve(f, f.Value.String())
		if err != nil {
			return err
		}
		if err := f.Value.Set(path); err != nil {
			return fmt.Errorf("set --%s: %w", f.Name, err)
		}
	}
	return nil
}

func pathFlags(flags *pflag.FlagSet) (found []*pflag.Flag) {
	flags.VisitAll(func(f *pflag.Flag) {
		if IsPath(f) {
			found = append(found, f)
		}
	})
	return found
}

// resolve returns the absolute path for a value of f. "-" is kept, as it can mean standard input.
func resolve(f *pflag.Flag, value string) (string, error) {
	dataDir := isDataDir(f)
	stdin := value == "-" && !dataDir
	if value == "" || stdin {
		return value, nil
	}
	abs := fspath.Abs
	if dataDir {
		abs = fspath.Real
	}
	path, err := abs(value)
	switch {
	case err != nil:
		return "", fmt.Errorf("--%s %s: %w", f.Name, value, err)
	case !utf8.ValidString(path): // Paths are stored, and passed to child processes, as JSON.
		return "", fmt.Errorf("--%s: the path %q is not valid UTF-8", f.Name, path)
	case dataDir && strings.Contains(path, "\n"): // It is printed on the ready line.
		return "", fmt.Errorf("--%s: the path %q contains a line break", f.Name, path)
	case dataDir && len(path) > MaxDataDir:
		return "", fmt.Errorf("--%s: the path %s is longer than %d bytes", f.Name, path, MaxDataDir)
	}
	if info, err := os.Stat(path); dataDir && err == nil && !info.IsDir() {
		return "", fmt.Errorf("--%s: %s is not a directory", f.Name, path)
	}
	return path, nil
}
