package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// contentKey identifies a cached config. It includes the digest because a hub restored from backup
// may reuse a version name.
type contentKey struct{ version, digest string }

func (t *Target) content() contentKey { return contentKey{t.ConfigVersion, t.Digest} }

const contentPrefix = "agent/config/"

func (k contentKey) blob() string { return contentPrefix + k.digest + "/" + k.version }

// maxUnusedContents is how many unreferenced configs stay cached for rollbacks.
const maxUnusedContents = 32

// fetch tracks the download of one config.
type fetch struct {
	inFlight bool
	failures int
	retryAt  time.Time
}

// loadContents returns the engine of each cached config. It skips corrupt entries.
func loadContents(r store.Reader) (map[contentKey]hubv1.Engine, error) {
	blobs, err := r.Blobs(contentPrefix)
	if err != nil {
		return nil, fmt.Errorf("list cached configs: %w", err)
	}
	out := map[contentKey]hubv1.Engine{}
	for _, b := range blobs {
		key := keyOfBlob(b.Name)
		content, err := readContent(r, key)
		if err != nil {
			continue // refetched on demand
		}
		out[key] = content.Engine
	}
	return out, nil
}

func readContent(r store.Reader, key contentKey) (*agentv1.ConfigContent, error) {
	raw, err := r.Blob(key.blob())
	if err != nil {
		return nil, fmt.Errorf("read cached config %s: %w", key.version, err)
	}
	content := &agentv1.ConfigContent{}
	if err := json.Unmarshal(raw, content); err != nil {
		return nil, fmt.Errorf("decode cached config %s: %w", key.version, err)
	}
	if hubv1.Digest(content.Content) != key.digest {
		return nil, fmt.Errorf("cached config %s is corrupt", key.version)
	}
	return content, nil
}

// AcceptedConfig returns the config of the latest generation that the node has accepted for a stream.
// It fails if that was never downloaded.
func (c *Core) AcceptedConfig(ctx context.Context, stream string) (content *agentv1.ConfigContent, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[stream]
	if s == nil {
		return nil, fmt.Errorf("stream %s not found on this node", stream)
	}
	err = c.config.Store.View(ctx, func(r store.Reader) error {
		content, err = readContent(r, s.saved.Target.content())
		return err
	})
	return content, err
}

// Fetched records the result of an [EffectFetch]. Content that does not match digest is rejected.
func (c *Core) Fetched(ctx context.Context, version, digest string, content *agentv1.ConfigContent, cause *hubv1.Failure) {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := contentKey{version, digest}
	f := c.fetches[key]
	if f == nil {
		return
	}
	f.inFlight = false
	if cause == nil && content == nil {
		cause = failure(hubv1.ClassTransient, "config_unavailable", "the hub returned no content for config "+version)
	}
	if cause == nil && hubv1.Digest(content.Content) != digest {
		cause = failure(hubv1.ClassPermanent, "digest_mismatch", "config "+version+" does not match its digest")
	}
	if cause == nil {
		if err := c.cacheContent(ctx, key, content); err != nil {
			cause = storeFailure(err)
		}
	}
	needsConfig := func(s *stream) bool {
		want := s.rec.desired()
		return want != nil && want.State == hubv1.StateRunning && want.content() == key
	}
	if cause == nil {
		delete(c.fetches, key)
		for _, s := range c.streams {
			if needsConfig(s) {
				s.lastFailure = nil
			}
		}
		return
	}
	f.retryAt = c.config.Now().Add(c.backoff(f.failures, c.timing.FetchMin, c.timing.FetchMax))
	f.failures++
	for _, s := range c.streams {
		if needsConfig(s) {
			c.fetchFailed(s, cause, f.failures)
		}
	}
	_ = c.save(ctx) // Effects retries failed writes
}

// maxFetchFailures is the number of failed downloads after which the attempt fails.
const maxFetchFailures = 3

func (c *Core) fetchFailed(s *stream, cause *hubv1.Failure, failures int) {
	if cause.Class.Blocks() && s.rec.Failure == nil {
		c.handleFailure(s, cause, s.rec.Target, true)
		return
	}
	s.lastFailure = cause
	if failures >= maxFetchFailures {
		s.closeAttempt(cause)
	}
}

func storeFailure(err error) *hubv1.Failure {
	if errors.Is(err, store.ErrFull) {
		return failure(hubv1.ClassCapacity, "disk_full", "node disk is full: no new commands are accepted until space is freed")
	}
	return failure(hubv1.ClassTransient, "store_failed", "write to the node's database: "+err.Error())
}

// cacheContent stores a config and evicts the oldest unused ones.
func (c *Core) cacheContent(ctx context.Context, key contentKey, content *agentv1.ConfigContent) error {
	raw, err := json.Marshal(agentv1.ConfigContent{ConfigVersion: key.version, Engine: content.Engine, Digest: key.digest, Content: content.Content})
	if err != nil {
		return fmt.Errorf("encode config %s: %w", key.version, err)
	}
	used := c.usedContents()
	used[key] = true
	var evicted []contentKey
	err = c.config.Store.Update(ctx, func(tx store.Tx) error {
		if err := tx.PutBlob(key.blob(), raw); err != nil {
			return fmt.Errorf("cache config %s: %w", key.version, err)
		}
		var err error
		evicted, err = evictContents(tx, used)
		return err
	})
	c.storeErr = err
	if err != nil {
		return err
	}
	c.contents[key] = content.Engine
	for _, k := range evicted {
		delete(c.contents, k)
	}
	return nil
}

func (c *Core) usedContents() map[contentKey]bool {
	used := map[contentKey]bool{}
	for _, s := range c.streams {
		for _, r := range []*Record{&s.rec, &s.saved} {
			used[r.Target.content()] = true
			for _, t := range []*Target{r.Applied, r.Healthy, r.Prior} {
				if t != nil {
					used[t.content()] = true
				}
			}
			if r.LastRun != nil {
				used[r.LastRun.Target.content()] = true
			}
		}
	}
	return used
}

// evictContents deletes the unused configs, except for the newest maxUnusedContents of them.
func evictContents(tx store.Tx, used map[contentKey]bool) (evicted []contentKey, err error) {
	blobs, err := tx.Blobs(contentPrefix)
	if err != nil {
		return nil, fmt.Errorf("list cached configs: %w", err)
	}
	blobs = slices.DeleteFunc(blobs, func(b store.BlobInfo) bool { return used[keyOfBlob(b.Name)] })
	slices.SortFunc(blobs, func(a, b store.BlobInfo) int {
		return cmp.Or(b.CreatedAt.Compare(a.CreatedAt), cmp.Compare(a.Name, b.Name))
	})
	for _, b := range blobs[min(len(blobs), maxUnusedContents):] {
		if err := tx.DeleteBlob(b.Name); err != nil {
			return nil, fmt.Errorf("evict %s: %w", b.Name, err)
		}
		evicted = append(evicted, keyOfBlob(b.Name))
	}
	return evicted, nil
}

func keyOfBlob(name string) contentKey {
	digest, version, _ := strings.Cut(strings.TrimPrefix(name, contentPrefix), "/")
	return contentKey{version, digest}
}
