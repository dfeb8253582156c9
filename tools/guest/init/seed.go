package main

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"go.yaml.in/yaml/v4"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

const (
	stateDir       = "/var/lib/freehold"
	authorizedKeys = "/root/.ssh/authorized_keys"
)

// seed is a parsed NoCloud seed.
type seed struct {
	meta     metaData
	config   cloudConfig
	userData []byte
	// network is nil if the seed has no network-config.
	network *networkConfig
}

type metaData struct {
	InstanceID    string `yaml:"instance-id"`
	LocalHostname string `yaml:"local-hostname"`
	// PublicKeys is a list, or an object of names and keys.
	PublicKeys any `yaml:"public-keys"`
}

func (m metaData) keys() []string {
	var keys []string
	add := func(v any) {
		if key, ok := v.(string); ok && strings.TrimSpace(key) != "" {
			keys = append(keys, strings.TrimSpace(key))
		}
	}
	switch list := m.PublicKeys.(type) {
	case []any:
		for _, key := range list {
			add(key)
		}
	case map[string]any:
		for _, key := range list {
			add(key)
		}
		slices.Sort(keys)
	}
	return keys
}

// readSeed mounts the seed's disk and reads it.
func readSeed() (seed, error) {
	device, err := seedDevice()
	if err != nil {
		return seed{}, err
	}
	const dir = "/run/seed"
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return seed{}, err
	}
	if err := unix.Mount(device, dir, "iso9660", unix.MS_RDONLY, ""); err != nil {
		return seed{}, fmt.Errorf("mount %s: %w", device, err)
	}
	defer func() { _ = unix.Unmount(dir, 0) }()
	return parseSeed(func(name string) ([]byte, error) { return os.ReadFile(filepath.Join(dir, name)) })
}

// parseSeed returns the valid parts of a seed, and an error for the rest.
func parseSeed(read func(string) ([]byte, error)) (seed, error) {
	var s seed
	var errs []error
	parse := func(name string, into any) {
		content, err := read(name)
		if errors.Is(err, os.ErrNotExist) {
			return
		}
		if err == nil {
			err = yaml.Unmarshal(content, into)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", name, err))
		}
	}
	parse("meta-data", &s.meta)
	parse("network-config", &s.network)
	content, err := read("user-data")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		errs = append(errs, err)
	}
	if z, err := gzip.NewReader(bytes.NewReader(content)); err == nil {
		if content, err = io.ReadAll(z); err != nil {
			errs = append(errs, fmt.Errorf("user-data: %w", err))
		}
	}
	s.userData = content
	if bytes.HasPrefix(content, []byte("#cloud-config")) {
		if err := yaml.Unmarshal(content, &s.config); err != nil {
			errs = append(errs, fmt.Errorf("user-data: %w", err))
		}
	}
	return s, errors.Join(errs...)
}

// identity holds the hostname and SSH keys, initially from the seed and then from the metadata
// service.
type identity struct {
	mu        sync.Mutex
	seed      seed
	metadata  metadata
	firstBoot string
}

func (i *identity) setSeed(s seed) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.seed = s
	i.metadata = metadata{Hostname: s.meta.LocalHostname, SSHKeys: s.meta.keys()}
	_ = i.apply()
}

// update applies new metadata.
func (i *identity) update(m metadata) error {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.metadata = m
	return i.apply()
}

func (i *identity) apply() error {
	name := cmp.Or(i.seed.config.Hostname, i.metadata.Hostname, "guest")
	errs := []error{
		unix.Sethostname([]byte(name)),
		atomicfile.Write("/etc/hostname", []byte(name+"\n"), 0o644),
		atomicfile.Write("/etc/hosts", []byte("127.0.0.1 localhost "+name+"\n::1 localhost "+name+"\n"), 0o644),
	}
	return errors.Join(append(errs, installKeys(slices.Concat(i.metadata.SSHKeys, i.seed.config.Keys)))...)
}

// installKeys replaces the lines that the previous call added to root's authorized keys.
func installKeys(keys []string) error {
	record := filepath.Join(stateDir, "keys")
	var content string
	for _, key := range keys {
		content += key + "\n"
	}
	previous, err := os.ReadFile(record)
	if err == nil && string(previous) == content {
		return nil
	}
	existing, _ := os.ReadFile(authorizedKeys)
	ours := strings.Split(string(previous)+content, "\n")
	var others string
	for line := range strings.SplitSeq(string(existing), "\n") {
		if !slices.Contains(ours, line) {
			others += line + "\n"
		}
	}
	if err := errors.Join(os.MkdirAll(filepath.Dir(authorizedKeys), 0o700), atomicfile.Write(authorizedKeys, []byte(others+content), 0o600)); err != nil {
		return fmt.Errorf("install the authorized keys: %w", err)
	}
	return atomicfile.Write(record, []byte(content), 0o600)
}

func (i *identity) instance() string {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.seed.meta.InstanceID
}

func (i *identity) current() metadata {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.metadata
}

// firstBootState returns "", "running", "done" or an error message.
func (i *identity) firstBootState() string {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.firstBoot
}

func (i *identity) setFirstBoot(state string) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.firstBoot = state
}

// firstBoot runs the user data once per instance ID.
func (g *guest) firstBoot(ctx context.Context) {
	id := g.identity.instance()
	marker := filepath.Join(stateDir, "instance")
	lastID, err := os.ReadFile(marker)
	alreadyRan := err == nil && string(lastID) == id
	if id == "" || alreadyRan {
		g.identity.setFirstBoot("done")
		return
	}
	g.identity.setFirstBoot("running")
	if err := g.runUserData(ctx, g.identity.seed); err != nil {
		g.logf("user data: %v", err)
		g.identity.setFirstBoot(err.Error())
	} else {
		g.identity.setFirstBoot("done")
	}
	if err := atomicfile.Write(marker, []byte(id), 0o644); err != nil {
		g.logf("record first boot: %v", err)
	}
	g.logf("user data: %s", g.identity.firstBootState())
}
