package ledger

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// claimConfig is the claim namespace that maps an engine and a digest to a config version.
const claimConfig = "hub/config"

// PublishConfig stores content as a new config version, or returns the existing version with the
// same engine and content. The caller must lint the content. Errors: [hub.ValidationError].
func (l *Ledger) PublishConfig(tx store.Tx, engine hubv1.Engine, content, description, principal string) (c *hub.Config, created bool, err error) {
	if !slices.Contains(hub.Engines(), engine) {
		return nil, false, hub.Invalid("engine", "must be benthos, process or node")
	}
	if len(content) > hubv1.MaxConfigSize {
		return nil, false, hub.Invalid("content", "must not be larger than %d bytes", hubv1.MaxConfigSize)
	}
	digest := hubv1.Digest(content)
	switch version, err := tx.Claimed(claimConfig, configKey(engine, digest)); {
	case err == nil:
		c, err = hub.Configs.Get(tx, version)
		return c, false, errors.Join(err, restartRetention(tx, version))
	case !errors.Is(err, store.ErrNotFound):
		return nil, false, err
	}
	version, err := nextConfigVersion(tx)
	if err != nil {
		return nil, false, err
	}
	c, err = createConfig(tx, version, content, hub.ConfigSpec{Engine: engine, Description: description, Principal: principal})
	return c, err == nil, err
}

func configKey(engine hubv1.Engine, digest string) string { return string(engine) + "/" + digest }

// nextConfigVersion returns an unused name. It skips those that [Ledger.RecoverConfig] has taken.
func nextConfigVersion(tx store.Tx) (string, error) {
	for {
		n, err := nextSequence(tx, sequenceConfig)
		if err != nil {
			return "", err
		}
		version := "cfg-" + strconv.FormatInt(n, 10)
		if free, err := isFreeVersion(tx, version); free || err != nil {
			return version, err
		}
	}
}

var versionPattern = regexp.MustCompile(`^cfg-[1-9][0-9]{0,17}$`)

// isFreeVersion reports whether a new config version can have the given name.
func isFreeVersion(r store.Reader, version string) (bool, error) {
	if !versionPattern.MatchString(version) {
		return false, nil
	}
	_, err := r.Get(hub.Configs.Kind.Name, version)
	if errors.Is(err, store.ErrNotFound) {
		return true, nil
	}
	return false, err
}

// createConfig stores a config version. It sets the digest and size of spec.
func createConfig(tx store.Tx, version, content string, spec hub.ConfigSpec) (*hub.Config, error) {
	spec.Digest, spec.Size = hubv1.Digest(content), len(content)
	c := &hub.Config{Spec: spec}
	c.Name = version
	c.Labels = map[string]string{hub.LabelEngine: string(spec.Engine)}
	// If the content already has a version, that one stays the result of publishing it.
	if err := tx.Claim(claimConfig, configKey(spec.Engine, spec.Digest), version); err != nil && !errors.Is(err, store.ErrClaimed) {
		return nil, err
	}
	if err := tx.PutBlob(hub.ConfigBlob(spec.Digest), []byte(content)); err != nil {
		return nil, fmt.Errorf("store content of %s: %w", version, err)
	}
	return c, hub.Configs.Create(tx, c)
}

// FindConfig looks for a config that a node knows by the given version name and digest. It returns the
// name that the config has in the database or, if stored is false, that [Ledger.RecoverConfig] would
// give it. The name is empty if it would be a new one.
func (l *Ledger) FindConfig(r store.Reader, version, digest string) (name string, stored bool, err error) {
	if free, err := isFreeVersion(r, version); free || err != nil {
		return version, false, err
	}
	if c, err := hub.Configs.Get(r, version); err == nil && c.Spec.Digest == digest {
		return version, true, nil
	}
	for _, engine := range hub.Engines() {
		if name, err := r.Claimed(claimConfig, configKey(engine, digest)); !errors.Is(err, store.ErrNotFound) {
			return name, err == nil, err
		}
	}
	return "", false, nil
}

// RecoverConfig stores a config that the database has lost, under its former name if that is free. The
// content comes from a node, so the caller must validate it and have an administrator's approval.
func (l *Ledger) RecoverConfig(tx store.Tx, version string, c *hubv1.ConfigContent, principal string) error {
	switch free, err := isFreeVersion(tx, version); {
	case err != nil:
		return err
	case free:
		_, err := createConfig(tx, version, c.Content, hub.ConfigSpec{Engine: c.Engine, Description: c.Description, Principal: principal})
		return err
	}
	_, _, err := l.PublishConfig(tx, c.Engine, c.Content, c.Description, principal)
	return err
}

// ConfigContent returns a config version and its content, after verifying the digest. Errors:
// [hub.NotFoundError].
func (l *Ledger) ConfigContent(r store.Reader, version string) (*hub.Config, string, error) {
	c, err := hub.Configs.Get(r, version)
	if err != nil {
		return nil, "", mapNotFound(err, "config version", version)
	}
	content, err := r.Blob(hub.ConfigBlob(c.Spec.Digest))
	if errors.Is(err, store.ErrNotFound) {
		// Do not wrap ErrNotFound: this is corruption, not a 404.
		return nil, "", fmt.Errorf("content of %s is missing; restore the database from a backup", version)
	}
	if err != nil {
		return nil, "", fmt.Errorf("read content of %s: %w", version, err)
	}
	if hubv1.Digest(string(content)) != c.Spec.Digest {
		return nil, "", fmt.Errorf("content of %s is corrupt: digest does not match %s; restore the database from a backup", version, c.Spec.Digest)
	}
	return c, string(content), nil
}
