// Package render evaluates downloaded charts, manifests and repository indexes. It must run only in
// the child process of a [source.Loader], because its input decides how much memory and time it takes.
package render

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"

	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/kernel/confine"
)

// Main reads a job from standard input, writes its result to standard output and returns an exit code.
func Main() int {
	if err := serve(); err != nil {
		_, _ = fmt.Fprintln(os.Stderr, err)
		return confine.ExitFailure
	}
	return 0
}

func serve() error {
	if err := confine.Self(source.Limits()); err != nil {
		return err
	}
	var job source.Job
	if err := json.NewDecoder(os.Stdin).Decode(&job); err != nil {
		return fmt.Errorf("decode the job: %w", err)
	}
	result, err := run(job)
	if err != nil {
		values, _ := readValues(job) // The API has validated them.
		result = source.Result{Missing: result.Missing, Error: addon.Redact(err.Error(), values)}
	}
	return json.NewEncoder(os.Stdout).Encode(result)
}

func run(job source.Job) (result source.Result, err error) {
	switch job.Format {
	case source.FormatIndex:
		return findChart(job)
	case source.FormatManifest:
		result.Objects, err = addon.Parse(string(job.Content), job.Addon.Namespace, nil)
	case source.FormatChart:
		cluster := &recordedCluster{answers: job.Lookups}
		result.Objects, err = renderChart(job, cluster)
		result.Missing = cluster.missing
	}
	if err != nil {
		return result, err
	}
	return result, addon.Check(result.Objects)
}

func findChart(job source.Job) (source.Result, error) {
	var index struct {
		Entries map[string][]struct {
			Version, Digest string
			URLs            []string
		}
	}
	if yaml.Unmarshal(job.Content, &index) != nil {
		// The parser's error would quote a file that perhaps only the server may read.
		return source.Result{}, errors.New("it is not the index of a Helm repository")
	}
	want := job.Addon.Chart
	entries := index.Entries[want.Name]
	if len(entries) == 0 {
		return source.Result{}, errors.New("there is no such chart")
	}
	for _, entry := range entries {
		if strings.TrimPrefix(entry.Version, "v") == strings.TrimPrefix(want.Version, "v") && len(entry.URLs) > 0 {
			return source.Result{URL: entry.URLs[0], SHA256: strings.TrimPrefix(entry.Digest, "sha256:")}, nil
		}
	}
	return source.Result{}, fmt.Errorf("there is no such version; the latest is %s", entries[0].Version)
}
