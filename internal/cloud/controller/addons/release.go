package addons

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

const (
	secretsPath   = "/api/v1/namespaces/kube-system/secrets"
	releasePrefix = "freehold.addon."
	labelRelease  = "freehold.dev/addon-release"
	releasesPath  = secretsPath + "?labelSelector=" + labelRelease
	// maxSecretBytes leaves room below the limit of Kubernetes for later changes to the index.
	maxSecretBytes = 1000 << 10
	maxIndexBytes  = 1 << 20
	// maxReleases allows for add-ons that were removed but have kept objects.
	maxReleases = 4 * cloud.MaxAddons
)

// release is the index of one revision of an add-on. It is stored in a Secret, together with the
// bodies of its objects.
type release struct {
	// Manager keeps a server from removing add-ons that it never had, after an import or a restore of its database.
	Manager string `json:"manager"`
	// Spec is the digest of the add-on's spec. It is empty once the removal has begun.
	Spec      string    `json:"spec"`
	Revision  int       `json:"revision"`
	Version   string    `json:"version,omitempty"`
	StartedAt time.Time `json:"startedAt"`
	// HealthyVersion is the Version of the last revision that was healthy.
	HealthyVersion string `json:"healthyVersion,omitempty"`
	// Namespace and Privileged are those of the add-on's spec.
	Namespace  string `json:"namespace,omitempty"`
	Privileged bool   `json:"privileged,omitempty"`
	// Applied is true once this revision has been applied completely.
	Applied bool `json:"applied,omitempty"`
	// Installed is true once this revision or an earlier one has been applied completely.
	Installed bool `json:"installed,omitempty"`
	// WasHealthy is true once this revision has been healthy.
	WasHealthy bool `json:"wasHealthy,omitempty"`
	// KeepSecrets is true if an earlier revision may have left data that is useless without its passwords.
	KeepSecrets bool                 `json:"keepSecrets,omitempty"`
	Entries     bounded[addon.Entry] `json:"entries"`
	// Obsolete lists the objects of earlier revisions that may still exist.
	Obsolete bounded[addon.Ref] `json:"obsolete,omitempty"`

	name          string
	secretVersion string
	// bodies is a compressed JSON array, in the order of Entries.
	bodies []byte
}

// managerOf returns the Manager of the releases that the controller stores for s.
func managerOf(s *cluster.Snapshot) string {
	return fmt.Sprintf("%s/%d", s.Tenant.UID, s.Sequence.AddonEpoch)
}

// next returns the revision that replaces the objects of r with the given ones.
func (r *release) next(spec string, objects []addon.Object, now time.Time) *release {
	next := &release{
		Manager: r.Manager, Spec: spec, Revision: r.Revision + 1, StartedAt: now, Installed: r.Installed,
		HealthyVersion: r.HealthyVersion, name: r.name, secretVersion: r.secretVersion,
	}
	var bodies []json.RawMessage
	current := map[addon.Ref]bool{}
	for _, o := range objects {
		o.Done = slices.ContainsFunc(r.Entries, func(e addon.Entry) bool { return e.Done && e.Ref == o.Ref && e.Digest == o.Digest })
		next.Entries = append(next.Entries, o.Entry)
		bodies = append(bodies, o.Body)
		current[o.Ref] = true
	}
	next.bodies = compress(bodies)
	next.Obsolete = slices.Clone(r.Obsolete)
	for _, e := range r.Entries {
		next.Obsolete = append(next.Obsolete, e.Ref)
	}
	next.Obsolete = slices.DeleteFunc(next.Obsolete, func(ref addon.Ref) bool { return current[ref] })
	next.KeepSecrets = r.KeepSecrets || slices.ContainsFunc(next.Obsolete, func(ref addon.Ref) bool {
		return ref.Is(addon.KindClaim, addon.KindStatefulSet) || ref.IsCustom()
	})
	return next
}

// removing reports whether the removal of the add-on has begun.
func (r *release) removing() bool { return r.Spec == "" }

// has reports whether r has an object of one of the given kinds.
func (r *release) has(kinds ...string) bool {
	return slices.ContainsFunc(r.Entries, func(e addon.Entry) bool { return e.Is(kinds...) })
}

func (r *release) hasCustomResources() bool {
	return slices.ContainsFunc(r.Entries, addon.Entry.IsCustom)
}

func (r *release) path() string { return secretsPath + "/" + url.PathEscape(releasePrefix+r.name) }

func (r *release) corrupt(err error) error {
	return fmt.Errorf("the Secret kube-system/%s%s is corrupt, so delete it: %w", releasePrefix, r.name, err)
}

func (r *release) decodeBodies() (bodies bounded[json.RawMessage], err error) {
	// The limit allows for the array's punctuation.
	if err := decompress(r.bodies, addon.MaxBytes+2*addon.MaxObjects, &bodies); err != nil {
		return nil, r.corrupt(err)
	}
	if len(bodies) != len(r.Entries) {
		return nil, r.corrupt(errors.New("the objects do not match the index"))
	}
	return bodies, nil
}

func compress(value any) []byte {
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	_ = json.NewEncoder(w).Encode(value) // The values come from JSON, and a buffer cannot fail.
	_ = w.Close()
	return out.Bytes()
}

func decompress(data []byte, limit int64, into any) error {
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		return err
	}
	return json.NewDecoder(io.LimitReader(r, limit)).Decode(into)
}

type releaseSecret struct {
	Metadata struct{ Name, ResourceVersion string }
	Data     struct{ Index, Objects []byte }
}

func (c *cache) loadReleases(ctx context.Context) error {
	if c.releaseWatch != nil {
		return nil
	}
	releases, version, err := c.listReleases(ctx)
	if err != nil {
		return err
	}
	c.releases = releases
	c.releaseWatch = c.watch(releasesPath, version)
	return nil
}

// listReleases returns the releases by name, and the resource version of their list.
func (k *kube) listReleases(ctx context.Context) (releases map[string]*release, version string, _ error) {
	var secrets list[releaseSecret]
	if err := k.get(ctx, releasesPath, &secrets); err != nil {
		return nil, "", fmt.Errorf("list the installed add-ons: %w", err)
	}
	releases = map[string]*release{}
	objects := 0
	for _, secret := range secrets.Items {
		name, ok := strings.CutPrefix(shorten(secret.Metadata.Name), releasePrefix)
		if !ok {
			continue
		}
		r := &release{name: name, secretVersion: secret.Metadata.ResourceVersion, bodies: secret.Data.Objects}
		if err := decompress(secret.Data.Index, maxIndexBytes, r); err != nil {
			return nil, "", r.corrupt(err)
		}
		releases[name] = r
		objects += len(r.Entries) + len(r.Obsolete)
		if len(releases) > maxReleases || objects > cloud.MaxAddons*addon.MaxObjects {
			return nil, "", fmt.Errorf("kube-system has too many Secrets with the label %s; delete those of removed add-ons", labelRelease)
		}
	}
	return releases, secrets.Metadata.ResourceVersion, nil
}

// checkSize returns an error if r could not be stored, or not be read again.
func (r *release) checkSize() error {
	index := compress(r)
	if size := len(index) + len(r.bodies); size > maxSecretBytes {
		return fmt.Errorf("the objects compress to %d KiB, and the limit is %d KiB; split the add-on", size>>10, maxSecretBytes>>10)
	}
	if decompress(index, maxIndexBytes/2, new(release)) != nil {
		return errors.New("the names of the objects are too long in total; split the add-on")
	}
	return nil
}

// save stores r, unless its Secret has changed since it was read.
func (p *pass) save(ctx context.Context, r *release) error {
	p.releaseWatch.stale.Store(true) // r may be the cached release, with changes.
	if err := p.checkWritable(); err != nil {
		return err
	}
	r.Manager = p.manager
	secret := fields{
		"apiVersion": "v1", "kind": "Secret",
		"metadata": fields{"name": releasePrefix + r.name, "resourceVersion": r.secretVersion, "labels": fields{labelRelease: r.name}},
		"data":     fields{"index": compress(r), "objects": r.bodies},
	}
	method, path := http.MethodPut, r.path()
	if r.secretVersion == "" {
		method, path = http.MethodPost, secretsPath
	}
	var stored releaseSecret
	if err := p.do(ctx, method, path, secret, &stored); err != nil {
		return fmt.Errorf("store the release: %w", err)
	}
	r.secretVersion = stored.Metadata.ResourceVersion
	p.releases[r.name] = r
	return nil
}
