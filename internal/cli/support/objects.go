package support

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"runtime"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const (
	// requestTimeout keeps one part that hangs from using up the time of the others.
	requestTimeout = 15 * time.Second

	maxObjects = 2000 // of each kind
	maxParents = 100  // for a kind that is listed for each parent
	maxConfigs = 200
	pageSize   = 500
)

// collector fills a bundle from the API.
type collector struct {
	*bundle
	client   *client.Client
	versions versions

	// attention lists what is failing or has a warning, the most urgent first.
	attention []meta.Summary
	// listed holds the objects by kind.
	listed map[string][]meta.Object
}

// versions is the content of versions.json.
type versions struct {
	CLI    meta.ServerVersion  `json:"cli"`
	Server *meta.ServerVersion `json:"server,omitempty"`
	// Replicas is the status of the component that lists the replicas and their versions.
	Replicas *meta.ComponentStatus `json:"replicas,omitempty"`
	Hosts    []namedVersion        `json:"hosts,omitempty"`
	Nodes    []namedVersion        `json:"nodes,omitempty"`
}

type namedVersion struct {
	Name    string `json:"name"`
	Version string `json:"version"`
}

func newCollector(b *bundle, version string) *collector {
	cli := meta.ServerVersion{Version: version, GoVersion: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH}
	return &collector{bundle: b, versions: versions{CLI: cli}, listed: map[string][]meta.Object{}}
}

// try calls request with a deadline. If it fails, try records that the bundle lacks what, and returns false.
func (b *bundle) try(ctx context.Context, what string, request func(context.Context) error) bool {
	ctx, cancel := cmdutil.WithTimeout(ctx, requestTimeout)
	defer cancel()
	err := ctx.Err()
	if err == nil {
		err = request(ctx)
	}
	if err != nil {
		b.miss(what, cmp.Or(context.Cause(ctx), err))
	}
	return err == nil
}

// collectHealth adds the version and the status of the server. It reports whether further requests can succeed.
func (c *collector) collectHealth(ctx context.Context) bool {
	reachable := c.try(ctx, "everything from the server", func(ctx context.Context) (err error) {
		c.versions.Server, err = c.client.Version(ctx)
		return err
	})
	if !reachable {
		return false
	}
	loggedIn := true
	c.try(ctx, "the status of the server", func(ctx context.Context) error {
		status, err := c.client.Status(ctx)
		if client.IsUnauthorized(err) {
			loggedIn = false
			return fmt.Errorf("%w; log in to collect it and everything else", err)
		}
		if err != nil {
			return err
		}
		for _, component := range status.Components {
			if component.Name == "replicas" {
				c.versions.Replicas = &component
			}
		}
		c.addDocument("status.json", status)
		return nil
	})
	return loggedIn
}

// collectObjects adds what needs attention, the events, and the objects of every kind.
func (c *collector) collectObjects(ctx context.Context) {
	c.try(ctx, "the objects that need attention", func(ctx context.Context) error {
		list, err := c.client.NeedsAttention(ctx, pageSize)
		if err != nil {
			return err
		}
		c.attention = list.Items
		c.addDocument("attention.json", list)
		return nil
	})
	c.try(ctx, "events", c.collectEvents)
	c.try(ctx, "the regional CA", func(ctx context.Context) error {
		ca, err := c.client.RegionCA(ctx)
		if err == nil {
			c.addDocument("region-ca.json", ca)
		}
		return err
	})
	c.try(ctx, "nodes", c.collectNodes)
	configs := c.collectStreams(ctx)
	var kinds []meta.APIResource
	c.try(ctx, "all other objects", func(ctx context.Context) (err error) {
		kinds, err = c.client.APIResources(ctx)
		return err
	})
	// Kinds that take a request for each parent come last, in case the time runs out.
	for _, perParent := range []bool{false, true} {
		for _, kind := range kinds {
			if kind.Supports(meta.VerbList) && (kind.Path == "") == perParent {
				c.collectKind(ctx, kind)
			}
		}
	}
	c.hideConfigs(ctx, configs)
	for _, host := range c.listed["Host"] {
		var status atlasv1.HostStatus
		_ = json.Unmarshal(host.Status, &status) // the version then stays empty
		c.versions.Hosts = append(c.versions.Hosts, namedVersion{host.Metadata.Name, status.Versions["metald"]})
	}
}

func (c *collector) collectEvents(ctx context.Context) error {
	list, err := c.client.Events(ctx, client.EventFilter{})
	if err != nil {
		return err
	}
	events := list.Items[max(len(list.Items)-maxObjects, 0):]
	for i, e := range events {
		if e.Reason == "Changed" {
			events[i].Message = changedFields(e.Message)
		}
	}
	c.addDocument("events.json", events)
	return nil
}

func (c *collector) collectNodes(ctx context.Context) error {
	nodes, err := c.client.Hub().Nodes(ctx)
	if err != nil {
		return err
	}
	nodes = limit(c.bundle, "nodes", nodes, maxObjects)
	for _, n := range nodes {
		c.versions.Nodes = append(c.versions.Nodes, namedVersion{n.NodeID, n.AgentVersion})
	}
	c.addDocument("objects/nodes.json", nodes)
	return nil
}

// collectStreams adds the streams, and returns their config versions, beginning with those that are in trouble.
func (c *collector) collectStreams(ctx context.Context) (configs []string) {
	var streams []hubv1.Stream
	ok := c.try(ctx, "streams", func(ctx context.Context) (err error) {
		streams, err = c.client.Hub().AllStreams(ctx)
		return err
	})
	if !ok {
		return nil
	}
	streams = preferring(streams, func(s hubv1.Stream) bool { return s.Convergence != hubv1.ConvergenceInSync })
	streams = limit(c.bundle, "streams", streams, maxObjects)
	c.addDocument("objects/streams.json", streams)
	for _, s := range streams {
		if s.Desired != nil {
			configs = append(configs, s.Desired.ConfigVersion)
		}
		if s.Observed != nil {
			configs = append(configs, s.Observed.ConfigVersion)
		}
	}
	return configs
}

// hideConfigs shows the filter the given config versions and those of the rollouts, because errors quote them.
func (c *collector) hideConfigs(ctx context.Context, configs []string) {
	for _, rollout := range c.listed["Rollout"] {
		var spec hubv1.RolloutSpec
		_ = json.Unmarshal(rollout.Spec, &spec) // the version then stays empty
		configs = append(configs, spec.ConfigVersion)
	}
	var distinct []string
	for _, version := range configs {
		if version != "" && !slices.Contains(distinct, version) {
			distinct = append(distinct, version)
		}
	}
	const what = "the check of messages for quotes from stream configs"
	for _, version := range limit(c.bundle, what, distinct, maxConfigs) {
		ok := c.try(ctx, what, func(ctx context.Context) error {
			config, err := c.client.Hub().Config(ctx, version)
			if err != nil {
				return fmt.Errorf("read %s: %w", version, err)
			}
			c.filter.hideConfig(config.Content)
			return nil
		})
		if !ok && ctx.Err() != nil {
			return
		}
	}
}

func (c *collector) collectKind(ctx context.Context, kind meta.APIResource) {
	parents := []string{""}
	if kind.Path == "" {
		parents = limit(c.bundle, "parents of "+kind.Plural, c.namesOf(kind.Parent), maxParents)
	}
	var objects []meta.Object
	for _, parent := range parents {
		what := kind.Plural
		if parent != "" {
			what += " of " + parent
		}
		ok := c.try(ctx, what, func(ctx context.Context) error {
			items, err := c.list(ctx, kind.CollectionPath(parent), maxObjects/len(parents))
			objects = append(objects, items...)
			return err
		})
		if !ok && ctx.Err() != nil {
			break
		}
	}
	c.listed[kind.Kind] = objects
	if len(objects) > 0 {
		c.addDocument(fileName("objects", ".json", kind.Plural), objects)
	}
}

// list returns up to n objects of a collection. It returns those that it has read even with an error.
func (c *collector) list(ctx context.Context, path string, n int) (objects []meta.Object, _ error) {
	for {
		page, err := client.Objects(c.client, path).Page(ctx, client.ListOptions{}, len(objects), min(n-len(objects), pageSize))
		if err != nil {
			return objects, err
		}
		objects = append(objects, page.Items...)
		if len(objects) >= page.Total || len(page.Items) == 0 {
			return objects, nil
		}
		if len(objects) >= n {
			return objects, errTooMany(len(objects), page.Total)
		}
	}
}

// namesOf returns the names of the listed objects of a kind, beginning with those that need attention.
func (c *collector) namesOf(kind string) (names []string) {
	for _, o := range c.listed[kind] {
		names = append(names, o.Metadata.Name)
	}
	return preferring(names, func(name string) bool {
		return slices.ContainsFunc(c.attention, func(s meta.Summary) bool { return s.Kind == kind && s.Name == name })
	})
}

// preferring returns items with the preferred ones first.
func preferring[T any](items []T, preferred func(T) bool) []T {
	var first, rest []T
	for _, item := range items {
		if preferred(item) {
			first = append(first, item)
		} else {
			rest = append(rest, item)
		}
	}
	return append(first, rest...)
}

// limit returns the first n items, and records in b if there are more.
func limit[T any](b *bundle, what string, items []T, n int) []T {
	if len(items) <= n {
		return items
	}
	b.miss(what, errTooMany(n, len(items)))
	return items[:n]
}

func errTooMany(kept, total int) error { return fmt.Errorf("only %d of %d are included", kept, total) }
