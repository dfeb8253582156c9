package fspath

import (
	"os"
	"path/filepath"
	"runtime"
	"strings"
)

// Values for the umask parameter of [InitProcess].
const (
	// PrivateUmask makes new files accessible only to their owner.
	PrivateUmask = 0o077
	// InheritUmask keeps the inherited umask, except that the owner gets every permission and new
	// files are never world-writable. It suits a process that runs the user's programs.
	InheritUmask = -1
)

// Environment variables that contain paths.
var (
	pathVariables = []string{"HOME", "TMPDIR", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "SSL_CERT_FILE"}
	listVariables = []string{"PATH", "KUBECONFIG", "SSL_CERT_DIR"}
	// OpenTofu providers accept either a path or the file's contents in some of these.
	providerVariables = []string{"OS_CACERT", "OS_CERT", "OS_KEY", "OS_CLIENT_CONFIG_FILE", "OCI_CONFIG_FILE", "OCI_PRIVATE_KEY_PATH"}
)

// InitProcess sets the umask and makes the paths in well-known environment variables absolute, so
// that they keep their meaning for child processes in other directories. Call it first in main.
func InitProcess(umask int) {
	if runtime.GOOS == "windows" { // It has no umask, and runs only the client.
		return
	}
	setUmask(umask)
	for _, name := range pathVariables {
		editVariable(name, absIfPossible)
	}
	for _, name := range listVariables {
		editVariable(name, absList)
	}
	for _, name := range providerVariables {
		if _, err := os.Stat(os.Getenv(name)); err == nil {
			editVariable(name, absIfPossible)
		}
	}
}

func editVariable(name string, edit func(string) string) {
	if value := os.Getenv(name); value != "" {
		_ = os.Setenv(name, edit(value)) // fails only for an invalid name or a NUL
	}
}

// absIfPossible is like [Abs], but returns path unchanged on error. The code that later uses the path
// reports the problem.
func absIfPossible(path string) string {
	alreadyAbs := filepath.IsAbs(path) && !strings.Contains(path, "..")
	if path == "" || alreadyAbs {
		return path
	}
	if abs, err := Abs(path); err == nil {
		return abs
	}
	return path
}

func absList(list string) string {
	const separator = string(filepath.ListSeparator)
	paths := strings.Split(list, separator)
	for i, path := range paths {
		// A list cannot express a path that contains its separator.
		if abs := absIfPossible(path); !strings.Contains(abs, separator) {
			paths[i] = abs
		}
	}
	return strings.Join(paths, separator)
}
