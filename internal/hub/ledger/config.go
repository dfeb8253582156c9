package ledger

import (
	"errors"
	"fmt"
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
	switch engine {
	case hubv1.EngineBenthos, hubv1.EngineProcess, hubv1.EngineNode:
	default:
		return nil, false, hub.Invalid("engine", "must be benthos, process or node")
	}
	if len(content) > hubv1.MaxConfigSize {
		return nil, false, hub.Invalid("content", "must not be larger than %d bytes", hubv1.MaxConfigSize)
	}
	digest := hubv1.Digest(content)
	key := string(engine) + "/" + digest
	switch version, err := tx.Claimed(claimConfig, key); {
	case err == nil:
		c, err = hub.Configs.Get(tx, version)
		return c, false, err
	case !errors.Is(err, store.ErrNotFound):
		return nil, false, err
	}
	n, err := nextSequence(tx, sequenceConfig)
	if err != nil {
		return nil, false, err
	}
	c = &hub.Config{}
	c.Name = "cfg-" + strconv.FormatInt(n, 10)
	c.Labels = map[string]string{hub.LabelEngine: string(engine)}
	c.Spec = hub.ConfigSpec{Engine: engine, Digest: digest, Size: len(content), Description: description, Principal: principal}
	if err := tx.Claim(claimConfig, key, c.Name); err != nil {
		return nil, false, err
	}
	if err := tx.PutBlob(hub.ConfigBlob(digest), []byte(content)); err != nil {
		return nil, false, fmt.Errorf("store content of %s: %w", c.Name, err)
	}
	return c, true, hub.Configs.Create(tx, c)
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
