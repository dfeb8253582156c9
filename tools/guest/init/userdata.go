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
	Hostname   string   `yaml:"hostname"`
	Keys       []string `yaml:"ssh_authorized_keys"`
	WriteFiles []struct {
		Path        string `yaml:"path"`
		Content     string `yaml:"content"`
		Encoding    string `yaml:"encoding"`
		Permissions string `yaml:"permissions"`
		Append      bool   `yaml:"append"`
	} `yaml:"write_files"`
	// RunCmd entries are shell commands or argument lists.
	RunCmd []any `yaml:"runcmd"`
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
		cmd.Dir, cmd.Stdout, cmd.Stderr = "/", output, output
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
		content, mode, err := file.Content, os.FileMode(0o644), error(nil)
		switch file.Encoding {
		case "", "text/plain":
		case "b64", "base64":
			var plain []byte
			plain, err = base64.StdEncoding.DecodeString(content)
			content = string(plain)
		default:
			err = fmt.Errorf("unknown encoding %q", file.Encoding)
		}
		if err == nil && file.Permissions != "" {
			var bits uint64
			bits, err = strconv.ParseUint(file.Permissions, 8, 12)
			mode = os.FileMode(bits)
		}
		if err == nil {
			err = writeFile(file.Path, content, mode, file.Append)
		}
		if err != nil {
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
