// Package settings loads daemon configuration. In order of precedence, values come from flags, the
// environment, a YAML file and flag defaults.
package settings

import (
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"

	"github.com/knadh/koanf/parsers/yaml"
	"github.com/knadh/koanf/providers/env/v2"
	"github.com/knadh/koanf/providers/file"
	"github.com/knadh/koanf/providers/posflag"
	"github.com/knadh/koanf/v2"
	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// noNesting is a key delimiter that never occurs, so keys stay flat.
const noNesting = "\x00"

// Load fills into, a pointer to a struct with koanf tags, from the flags of cmd, environment
// variables with the given prefix, and the file named by --config. Every key in the file must name
// a flag. Relative paths, from any source, start at the working directory.
func Load(cmd *cobra.Command, prefix string, into any) error {
	k := koanf.New(noNesting)
	if path, _ := cmd.Flags().GetString("config"); path != "" {
		// file.Provider cleans the path lexically, which is wrong if ".." follows a symbolic link.
		abs, err := fspath.Abs(path)
		if err == nil {
			err = k.Load(file.Provider(abs), yaml.Parser())
		}
		if err != nil {
			return fmt.Errorf("read config file %s: %w", path, err)
		}
		for _, name := range k.Keys() {
			if cmd.Flags().Lookup(name) == nil || name == "config" {
				return fmt.Errorf("%s: unknown setting %q; see %s --help", path, name, cmd.CommandPath())
			}
		}
	}
	fromEnv := env.Provider("", env.Opt{Prefix: prefix, TransformFunc: func(key, value string) (string, any) {
		name := strings.TrimPrefix(key, prefix)
		flagName := strings.ToLower(strings.ReplaceAll(name, "_", "-"))
		return flagName, value
	}})
	if err := k.Load(fromEnv, nil); err != nil {
		return fmt.Errorf("read environment: %w", err)
	}
	if err := k.Load(posflag.Provider(cmd.Flags(), noNesting, k), nil); err != nil {
		return fmt.Errorf("read flags: %w", err)
	}
	for _, f := range pathFlags(cmd.Flags()) {
		switch k.Get(f.Name).(type) {
		case nil, string, int:
		default: // YAML reads names such as 1.10 and 2026-01-31 as other types.
			return fmt.Errorf("setting %q must be a path; put it in quotes", f.Name)
		}
		path, err := resolve(f, k.String(f.Name))
		if err != nil {
			return err
		}
		if err := k.Set(f.Name, path); err != nil {
			return fmt.Errorf("set --%s: %w", f.Name, err)
		}
	}
	if err := k.Unmarshal("", into); err != nil {
		return fmt.Errorf("invalid setting: %w", err)
	}
	return nil
}

// Logger returns a JSON logger on standard error, which also writes each line to the copies. level is
// "debug", "info", "warn" or "error".
func Logger(level string, copies ...io.Writer) (*slog.Logger, error) {
	var l slog.Level
	if err := l.UnmarshalText([]byte(level)); err != nil {
		return nil, fmt.Errorf("--log-level: %w", err)
	}
	out := io.MultiWriter(io.MultiWriter(copies...), os.Stderr)
	return slog.New(slog.NewJSONHandler(out, &slog.HandlerOptions{Level: l})), nil
}
