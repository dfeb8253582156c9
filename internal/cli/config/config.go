// Package config stores the CLI's contexts: servers and their credentials.
package config

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/rogpeppe/go-internal/lockedfile"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// Context is a server and the credentials for it.
type Context struct {
	Name   string `json:"name"`
	Server string `json:"server"`
	User   string `json:"user,omitempty"`
	Token  string `json:"token,omitempty"`
	// CertificateAuthority is the path of a PEM file. Fingerprint pins the server's key instead.
	CertificateAuthority string `json:"certificate-authority,omitempty"`
	Fingerprint          string `json:"fingerprint,omitempty"`
}

// Config is the configuration file.
type Config struct {
	CurrentContext string    `json:"current-context,omitempty"`
	Contexts       []Context `json:"contexts,omitempty"`
}

// NotFound returns the error for an unknown context.
func NotFound(name string) error {
	return fmt.Errorf("context %q not found; see 'freehold context list'", name)
}

// Get returns the named context, or the current one if name is empty.
func (c *Config) Get(name string) (Context, bool) {
	if name == "" {
		name = c.CurrentContext
	}
	for _, x := range c.Contexts {
		if x.Name == name && name != "" {
			return x, true
		}
	}
	return Context{}, false
}

// Set adds or replaces a context.
func (c *Config) Set(x Context) {
	for i := range c.Contexts {
		if c.Contexts[i].Name == x.Name {
			c.Contexts[i] = x
			return
		}
	}
	c.Contexts = append(c.Contexts, x)
}

// Delete removes a context and reports whether it existed.
func (c *Config) Delete(name string) bool {
	n := len(c.Contexts)
	c.Contexts = slices.DeleteFunc(c.Contexts, func(x Context) bool { return x.Name == name })
	if c.CurrentContext == name {
		c.CurrentContext = ""
	}
	return len(c.Contexts) < n
}

// Home returns the user's home directory, or "" if it is unknown.
func Home(getenv func(string) string) string { return cmp.Or(getenv("HOME"), getenv("USERPROFILE")) }

// Path returns the path of freehold/config.yaml in $XDG_CONFIG_HOME or ~/.config.
func Path(getenv func(string) string) (string, error) {
	base := getenv("XDG_CONFIG_HOME")
	if base == "" {
		home := Home(getenv)
		if home == "" {
			return "", errors.New("cannot locate the client configuration: neither XDG_CONFIG_HOME nor HOME is set")
		}
		base = filepath.Join(home, ".config")
	}
	return filepath.Join(base, "freehold", "config.yaml"), nil
}

// Load reads the file. A missing file yields an empty configuration.
func Load(path string) (*Config, error) {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return &Config{}, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read client configuration: %w", err)
	}
	c := new(Config)
	if err := yaml.UnmarshalStrict(data, c); err != nil {
		return nil, fmt.Errorf("parse %s: %w; fix or remove the file, then log in again", path, err)
	}
	return c, nil
}

// Edit applies change to the file under a lock and writes it with [WriteSecret].
func Edit(path string, change func(*Config) error) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return fmt.Errorf("create client configuration directory: %w", err)
	}
	unlock, err := lockedfile.MutexAt(path + ".lock").Lock()
	if err != nil {
		return fmt.Errorf("lock client configuration: %w", err)
	}
	defer unlock()
	c, err := Load(path)
	if err != nil {
		return err
	}
	if err := change(c); err != nil {
		return err
	}
	data, err := yaml.Marshal(c)
	if err != nil {
		return fmt.Errorf("encode client configuration: %w", err)
	}
	return WriteSecret(path, data)
}

// Save adds or replaces a context in the file and makes it the current one.
func Save(path string, x Context) error {
	return Edit(path, func(c *Config) error {
		c.Set(x)
		c.CurrentContext = x.Name
		return nil
	})
}

// WriteSecret atomically replaces a file and sets its mode to 0600. It follows symbolic links.
// Unlike the server's atomicfile package, it works on Windows.
func WriteSecret(path string, data []byte) error {
	target, err := fspath.Target(path)
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	f, err := os.CreateTemp(filepath.Dir(target), ".freehold-*")
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	defer func() { _ = os.Remove(f.Name()) }()
	_, err = f.Write(data) // CreateTemp's mode is 0600
	if err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	if err := os.Rename(f.Name(), target); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}
