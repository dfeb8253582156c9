package ledger

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// ConfigRetention is how long a config version is kept after the last stream or rollout has ceased to refer
// to it. By then, the operations that used it have expired too.
const ConfigRetention = IntentRetention

// unusedPrefix, followed by a config version, names a blob with the time at which the version was found
// to be unused.
const unusedPrefix = "hub/unused-configs/"

// versionReference matches the name of a config version as a JSON string.
var versionReference = regexp.MustCompile(`"cfg-[0-9]+"`)

// ConfigSweep is the work that the retention of config versions requires.
type ConfigSweep struct {
	// unused are to be marked as such, reused to be unmarked, and expired to be deleted.
	unused, reused, expired []*hub.Config
	// digests counts the versions that have each content.
	digests map[string]int
}

// Len returns the number of versions that need a change.
func (s ConfigSweep) Len() int { return len(s.unused) + len(s.reused) + len(s.expired) }

// PlanConfigSweep returns the work for up to limit versions.
func (l *Ledger) PlanConfigSweep(r store.Reader, limit int) (ConfigSweep, error) {
	configs, _, errConfigs := hub.Configs.List(r, store.Query{})
	marks, errMarks := r.Blobs(unusedPrefix)
	issued, errIssued := lastInSequence(r, sequenceConfig)
	used, errUsed := referencedVersions(r)
	if err := errors.Join(errConfigs, errMarks, errIssued, errUsed); err != nil {
		return ConfigSweep{}, fmt.Errorf("find unused config versions: %w", err)
	}
	unusedSince := map[string]time.Time{}
	for _, mark := range marks {
		text, err := r.Blob(mark.Name)
		if err != nil {
			return ConfigSweep{}, fmt.Errorf("read %s: %w", mark.Name, err)
		}
		if since, err := time.Parse(time.RFC3339, string(text)); err == nil { // otherwise it is marked again
			unusedSince[strings.TrimPrefix(mark.Name, unusedPrefix)] = since
		}
	}
	s := ConfigSweep{digests: map[string]int{}}
	for _, c := range configs {
		s.digests[c.Spec.Digest]++
		// A recovered version can be ahead of the counter. Only its existence then keeps its name from being issued.
		number, _ := strconv.ParseInt(strings.TrimPrefix(c.Name, "cfg-"), 10, 64)
		needed := used[c.Name] || number > issued
		switch since, marked := unusedSince[c.Name]; {
		case s.Len() >= limit:
		case needed && marked:
			s.reused = append(s.reused, c)
		case needed:
		case !marked:
			s.unused = append(s.unused, c)
		case l.now().Sub(since) >= ConfigRetention:
			s.expired = append(s.expired, c)
		}
	}
	return s, nil
}

// referencedVersions returns the versions that any field of a stream or rollout names. It searches their JSON
// instead of listing the fields, so that a new field cannot be overlooked.
func referencedVersions(r store.Reader) (map[string]bool, error) {
	used := map[string]bool{}
	for _, kind := range []store.Kind{hub.Streams.Kind, hub.Rollouts.Kind} {
		list, err := r.List(store.Query{Kind: kind.Name})
		if err != nil {
			return nil, err
		}
		for _, o := range list.Objects {
			for _, quoted := range append(versionReference.FindAll(o.Spec, -1), versionReference.FindAll(o.Status, -1)...) {
				used[string(quoted[1:len(quoted)-1])] = true
			}
		}
	}
	return used, nil
}

// SweepConfigs plans and does the work for up to limit versions, and returns their number. It deletes the
// versions that have been unused for [ConfigRetention], and their contents.
func (l *Ledger) SweepConfigs(tx store.Tx, limit int) (int, error) {
	s, err := l.PlanConfigSweep(tx, limit)
	if err != nil {
		return 0, err
	}
	for _, c := range s.unused {
		if err := tx.PutBlob(unusedPrefix+c.Name, l.now().AppendFormat(nil, time.RFC3339)); err != nil {
			return 0, fmt.Errorf("mark %s as unused: %w", c.Name, err)
		}
	}
	for _, c := range s.reused {
		if err := restartRetention(tx, c.Name); err != nil {
			return 0, err
		}
	}
	for _, c := range s.expired {
		s.digests[c.Spec.Digest]--
		if err := deleteConfig(tx, c, s.digests[c.Spec.Digest] > 0); err != nil {
			return 0, fmt.Errorf("delete config version %s: %w", c.Name, err)
		}
	}
	return s.Len(), nil
}

// deleteConfig deletes c and, unless another version shares it, its content.
func deleteConfig(tx store.Tx, c *hub.Config, sharesContent bool) error {
	key := configKey(c.Spec.Engine, c.Spec.Digest)
	owner, err := tx.Claimed(claimConfig, key)
	if owner == c.Name {
		err = tx.Release(claimConfig, key)
	}
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	if !sharesContent {
		if err := tx.DeleteBlob(hub.ConfigBlob(c.Spec.Digest)); err != nil {
			return err
		}
	}
	_, err = tx.Delete(hub.Configs.Kind.Name, c.Name, 0)
	return errors.Join(err, tx.DeleteBlob(unusedPrefix+c.Name))
}

// restartRetention gives a version the whole of [ConfigRetention] again.
func restartRetention(tx store.Tx, version string) error {
	if err := tx.DeleteBlob(unusedPrefix + version); err != nil {
		return fmt.Errorf("mark %s as used: %w", version, err)
	}
	return nil
}

// restartAllRetention is for a restored database, which does not know what nodes have used since its backup.
func restartAllRetention(tx store.Tx) error {
	marks, err := tx.Blobs(unusedPrefix)
	if err != nil {
		return fmt.Errorf("list unused config versions: %w", err)
	}
	for _, mark := range marks {
		if err := restartRetention(tx, strings.TrimPrefix(mark.Name, unusedPrefix)); err != nil {
			return err
		}
	}
	return nil
}
