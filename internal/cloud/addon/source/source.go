// Package source turns the spec of an add-on into Kubernetes objects.
//
// Downloads are untrusted, and a chart is a program. The server only fetches the bytes. Package render
// evaluates them in a confined child process, which has neither credentials nor a network.
package source

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	"golang.org/x/sync/semaphore"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/kernel/confine"
	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

const (
	maxChildren  = 2
	maxResultMiB = 2 * addon.MaxBytes >> 20
	// maxRounds limits how often a chart is rendered again with the answers to its queries.
	maxRounds  = 5
	maxLookups = 100
)

// Cluster answers the queries of a chart.
type Cluster interface {
	// Capabilities returns the fields of [Target] that describe the cluster.
	Capabilities(ctx context.Context) (kubernetesVersion string, apiVersions []string, err error)
	// Lookup returns an object, a list if ref has no name, or nil if there is none.
	Lookup(ctx context.Context, ref addon.Ref) (json.RawMessage, error)
}

// Loader downloads and renders add-ons. It is safe for concurrent use.
type Loader struct {
	// HTTP sends the requests. It may be replaced before the first use.
	HTTP *http.Client

	program  string
	children *semaphore.Weighted
}

// NewLoader returns a loader that runs the [Subcommand] of program.
func NewLoader(program string) *Loader {
	return &Loader{HTTP: download.NewClient(download.NewTransport(0)), program: program, children: semaphore.NewWeighted(maxChildren)}
}

// Load returns the objects of a in the order in which to apply them. It completes target from cluster.
// a.Namespace must be set.
func (l *Loader) Load(ctx context.Context, a cloudv1.Addon, target Target, cluster Cluster) ([]addon.Object, error) {
	switch {
	case a.Manifest != "":
		return addon.Parse(a.Manifest, a.Namespace, yamlbudget.New(addon.MaxBytes))
	case a.URL != "":
		content, err := l.get(ctx, a.URL, a.SHA256)
		if err != nil {
			return nil, fmt.Errorf("download %s: %w", a.URL, err)
		}
		result, err := l.run(ctx, Job{Format: FormatManifest, Content: content, Addon: a})
		if err != nil {
			return nil, fmt.Errorf("read %s: %w", a.URL, err)
		}
		return result.Objects, nil
	}
	archive, err := l.pull(ctx, a)
	if err != nil {
		return nil, fmt.Errorf("download chart %s %s from %s: %w", a.Chart.Name, a.Chart.Version, a.Chart.Repository, err)
	}
	objects, err := l.render(ctx, Job{Format: FormatChart, Content: archive, Addon: a, Target: target}, cluster)
	if err != nil {
		return nil, fmt.Errorf("render chart %s %s: %w", a.Chart.Name, a.Chart.Version, err)
	}
	return objects, nil
}

// render repeats job until all queries of its templates have been answered.
func (l *Loader) render(ctx context.Context, job Job, cluster Cluster) (_ []addon.Object, err error) {
	if job.Target.KubernetesVersion, job.Target.APIVersions, err = cluster.Capabilities(ctx); err != nil {
		return nil, fmt.Errorf("discover the cluster's APIs: %w", err)
	}
	size := 0
	readSecret := false
	publicError := "" // that of the last round that had read no Secret
	for range maxRounds {
		result, err := l.run(ctx, job)
		if !readSecret {
			publicError = result.Error
		} else if result.Error != "" && result.Error != publicError {
			err = errors.New(`it failed after it had read a Secret, so its message is withheld; "helm template --dry-run=server" shows it`)
		}
		if len(result.Missing) == 0 {
			return result.Objects, err
		}
		for _, ref := range result.Missing {
			found, err := cluster.Lookup(ctx, ref)
			if err != nil {
				return nil, fmt.Errorf("look up %s: %w", ref, err)
			}
			job.Lookups = append(job.Lookups, Lookup{Ref: ref, Found: found})
			size += len(found)
			readSecret = readSecret || (ref.Is(addon.KindSecret) && len(found) > 0)
			if len(job.Lookups) > maxLookups || size > addon.MaxBytes {
				return nil, fmt.Errorf("it looks up more than %d objects or %d MiB", maxLookups, addon.MaxBytes>>20)
			}
		}
	}
	return nil, fmt.Errorf("it still looks up new objects after %d rounds", maxRounds)
}

func (l *Loader) run(ctx context.Context, job Job) (result Result, err error) {
	if err := l.children.Acquire(ctx, 1); err != nil {
		return result, fmt.Errorf("wait for other add-ons to be rendered: %w", err)
	}
	defer l.children.Release(1)
	input, err := json.Marshal(job)
	if err != nil {
		return result, fmt.Errorf("encode the job: %w", err)
	}
	output, err := confine.Run(ctx, []string{l.program, Subcommand}, Limits(), bytes.NewReader(input), maxResultMiB)
	if err != nil {
		return result, err
	}
	if err := json.Unmarshal(output, &result); err != nil {
		return Result{}, fmt.Errorf("decode the result: %w", err)
	}
	if result.Error != "" {
		return result, errors.New(result.Error)
	}
	return result, nil
}
