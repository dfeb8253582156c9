package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// cloudConfig is the supported subset of #cloud-config.
type cloudConfig struct {
	Hostname   string      `yaml:"hostname"`
	Keys       []string    `yaml:"ssh_authorized_keys"`
	WriteFiles []fileEntry `yaml:"write_files"`
	// RunCmd entries are shell commands or argument lists.
	RunCmd []any `yaml:"runcmd"`
}

// fileEntry is an entry of write_files.
type fileEntry struct {
	Path        string `yaml:"path"`
	Content     string `yaml:"content"`
	Encoding    string `yaml:"encoding"`
	Permissions string `yaml:"permissions"`
	Append      bool   `yaml:"append"`
}

// runUserData runs a user data script or applies a #cloud-config.
func (g *guest) runUserData(ctx context.Context, s seed) error {
	if err := os.MkdirAll(stateDir, 0o755); err != nil {
		return err
	}
	output, err := os.OpenFile("/var/log/user-data.log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer output.Close()
	run := func(name string, args ...string) error {
		cmd := exec.CommandContext(ctx, name, args...)
		cmd.Dir = "/"
		cmd.Stdout, cmd.Stderr = output, output
		return g.processes.run(cmd)
	}
	if bytes.HasPrefix(s.userData, []byte("#!")) {
		script := filepath.Join(stateDir, "user-data")
		if err := atomicfile.Write(script, s.userData, 0o700); err != nil {
			return err
		}
		return run(script)
	}
	var errs []error
	for _, file := range s.config.WriteFiles {
		if err := file.write(); err != nil {
			errs = append(errs, fmt.Errorf("write_files %s: %w", file.Path, err))
		}
	}
	for i, command := range s.config.RunCmd {
		args, err := commandLine(command)
		if err == nil {
			err = run(args[0], args[1:]...)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("runcmd %d: %w", i, err))
		}
	}
	return errors.Join(errs...)
}

func (f fileEntry) write() error {
	content := f.Content
	switch f.Encoding {
	case "", "text/plain":
	case "b64", "base64":
		plain, err := base64.StdEncoding.DecodeString(content)
		if err != nil {
			return fmt.Errorf("decode the content: %w", err)
		}
		content = string(plain)
	default:
		return fmt.Errorf("unknown encoding %q", f.Encoding)
	}
	mode := os.FileMode(0o644)
	if f.Permissions != "" {
		bits, err := strconv.ParseUint(f.Permissions, 8, 12)
		if err != nil {
			return fmt.Errorf("parse the permissions: %w", err)
		}
		mode = os.FileMode(bits)
	}
	return writeFile(f.Path, content, mode, f.Append)
}

func writeFile(path, content string, mode os.FileMode, appendTo bool) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if !appendTo {
		return atomicfile.Write(path, []byte(content), mode)
	}
	f, err := os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, mode)
	if err != nil {
		return err
	}
	_, err = f.WriteString(content)
	return errors.Join(err, f.Close())
}

// commandLine converts a runcmd entry to an argument list.
func commandLine(entry any) ([]string, error) {
	switch command := entry.(type) {
	case string:
		return []string{"/bin/sh", "-c", command}, nil
	case []any:
		args := make([]string, len(command))
		for i, arg := range command {
			args[i] = fmt.Sprint(arg)
		}
		if len(args) > 0 {
			return args, nil
		}
	}
	return nil, errors.New("neither a command line nor a list of arguments")
}
