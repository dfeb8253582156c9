package tofu

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	tfjson "github.com/hashicorp/terraform-json"
	"k8s.io/apimachinery/pkg/util/version"

	"freehold.dev/freehold/internal/kernel/fspath"
)

const (
	// Version is the OpenTofu release that "make dist" bundles.
	Version = "1.12.6"
	// MinVersion is the oldest supported release, the first with "plan -exclude". tools/need.sh
	// reads it.
	MinVersion = "1.9"
)

// Binary is an OpenTofu executable.
type Binary struct {
	Path    string
	Version string
}

// Find returns the OpenTofu binary to use: explicit if it is set, otherwise the bundled one, the one
// on PATH or the cached one. It returns ErrNoTofu unless a candidate runs and is at least [MinVersion].
func Find(ctx context.Context, explicit string) (Binary, error) {
	candidates := []string{explicit}
	if explicit == "" {
		candidates = slices.DeleteFunc([]string{bundled(), onPath(), CachedPath()}, func(p string) bool { return p == "" })
	}
	var tried []string
	for _, p := range candidates {
		b, err := inspect(ctx, p)
		if err == nil {
			return b, nil
		}
		if ctx.Err() != nil {
			return Binary{}, fmt.Errorf("find OpenTofu: %w", ctx.Err())
		}
		tried = append(tried, err.Error())
	}
	return Binary{}, fmt.Errorf(`%w (%s): install OpenTofu %s or later, run "make tofu", or set FREEHOLD_TOFU`,
		ErrNoTofu, strings.Join(tried, "; "), MinVersion)
}

// bundled returns the tofu that an archive, package or image installed with this binary, or "".
func bundled() string {
	self, err := os.Executable()
	if err != nil {
		return ""
	}
	path := filepath.Join(filepath.Dir(self), "../libexec/freehold/tofu")
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// onPath returns the tofu on PATH, or "". Unlike [exec.LookPath], it accepts relative entries. It
// ignores empty ones, which select the working directory and are usually a mistake.
func onPath() string {
	for _, dir := range filepath.SplitList(os.Getenv("PATH")) {
		if path, err := exec.LookPath(dir + "/tofu"); dir != "" && err == nil {
			return path
		}
	}
	return ""
}

// CachedPath returns the path of the link to the binary that "make tofu" installed or built.
func CachedPath() string {
	cache := os.Getenv("XDG_CACHE_HOME")
	if cache == "" {
		home, _ := os.UserHomeDir()
		cache = filepath.Join(home, ".cache")
	}
	return filepath.Join(cache, "freehold", "tofu")
}

func inspect(ctx context.Context, path string) (Binary, error) {
	path, err := fspath.Abs(path)
	if err != nil {
		return Binary{}, err
	}
	if _, err := os.Stat(path); err != nil {
		return Binary{}, err
	}
	cmd := exec.CommandContext(ctx, path, "version", "-json")
	cmd.Env = append(baseEnv(), "TF_CLI_CONFIG_FILE="+os.DevNull)
	cmd.WaitDelay = time.Second
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%w: %s", err, plainText(string(exit.Stderr)))
	}
	if err != nil {
		return Binary{}, fmt.Errorf("%s version: %w", path, err)
	}
	var v tfjson.VersionOutput
	if err := json.Unmarshal(out, &v); err != nil || v.Version == "" {
		return Binary{}, fmt.Errorf("%s version: unrecognized output", path)
	}
	if parsed, err := version.ParseGeneric(v.Version); err != nil || parsed.LessThan(version.MustParseGeneric(MinVersion)) {
		return Binary{}, fmt.Errorf("%s is version %s", path, v.Version)
	}
	return Binary{Path: path, Version: v.Version}, nil
}
