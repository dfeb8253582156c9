package bento

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/agent/engine/bento/flow"
	"freehold.dev/freehold/internal/agent/streamstate"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// This file defines the settings that Freehold adds to Bento's. The host removes them from the config
// and passes them to the gate.

const (
	diskBuffer        = "disk"
	deadLettersField  = "dead_letters"
	stallTimeoutField = "stall_timeout"

	defaultBufferLimit     = "1GiB"
	defaultDeadLetterLimit = "256MiB"
	defaultMaxRetries      = 3
	// defaultStallTimeout is below the time after which the agent takes a silent version for an idle one.
	defaultStallTimeout = 20 * time.Second
	// defaultMemoryLimit is that of Bento's memory buffer, in bytes.
	defaultMemoryLimit = 500 << 20
	minLimitBytes      = 1000
)

// schemaEnvironment returns Bento's components and the disk buffer, for validation only.
func schemaEnvironment() *service.Environment {
	env := service.NewEnvironment()
	spec := service.NewConfigSpec().Stable().
		Summary("Stores messages in the stream's state directory until they are delivered.").
		Fields(service.NewStringField("limit").Default(defaultBufferLimit), service.NewBoolField("sync").Default(true))
	err := env.RegisterBatchBuffer(diskBuffer, spec, func(*service.ParsedConfig, *service.Resources) (service.BatchBuffer, error) {
		return nil, errors.ErrUnsupported
	})
	if err != nil {
		panic("register the disk buffer: " + err.Error()) // only an invalid name fails
	}
	return env
}

// configSchema returns the top-level fields of a config.
func configSchema(env *service.Environment) *service.ConfigSchema {
	return env.FullConfigSchema("", "").Fields(
		service.NewObjectField(deadLettersField,
			service.NewIntField("max_retries").Default(defaultMaxRetries),
			service.NewStringField("limit").Default(defaultDeadLetterLimit)).Optional(),
		service.NewDurationField(stallTimeoutField).Default(defaultStallTimeout.String()))
}

// checkSetting validates the value s if v is one of the added settings.
func (v *value) checkSetting(s string) error {
	topLevel := v.owner.name == ""
	switch name := v.field.Name; {
	case name == "limit" && (topLevel || v.owner.name == diskBuffer):
		_, err := parseLimit(s)
		return err
	case name == "max_retries" && topLevel:
		return require(!strings.ContainsAny(s, "-."), "%.100q is not a whole number of at least 0", s)
	case name == stallTimeoutField && topLevel:
		d, err := time.ParseDuration(s)
		return require(err == nil && d >= time.Second, "%.100q is not a duration of at least 1s", s)
	case name == deadLettersField && topLevel:
		return errors.New("write dead_letters: {} to keep dead letters, or leave the field out")
	}
	return nil
}

func parseLimit(s string) (int64, error) {
	n, err := humanize.ParseBytes(s)
	valid := err == nil && n >= minLimitBytes && n <= math.MaxInt64
	return int64(n), require(valid, "%.100q is not a size of at least 1KB, such as 500MB or 2GiB", s)
}

// bufferOf returns the type and the fields of the buffer of a config.
func bufferOf(root *yaml.Node) (typ string, fields *yaml.Node) {
	buffer := lookup(root, "buffer")
	if buffer == nil {
		return "none", nil
	}
	return cmp.Or(typeOf(buffer), "none"), fieldsOf(buffer)
}

// lintRetries reports what would defeat the retries of a disk buffer or of dead letters.
func (p *pipeline) lintRetries() {
	buffer, _ := bufferOf(p.root)
	deadLetters := lookup(p.root, deadLettersField) != nil
	if !deadLetters && buffer != diskBuffer {
		return
	}
	inputs := []*yaml.Node{lookup(p.root, kindInput), lookup(p.root, "input_resources")}
	inInput := func(c *instance) bool {
		return slices.ContainsFunc(inputs, func(n *yaml.Node) bool { return anyNode(n, func(n *yaml.Node) bool { return n == c.key }) })
	}
	strategy := lookup(lookup(p.root, "error_handling"), "strategy")
	if strategy != nil && strategy.Value == "retry" {
		p.errorf(strategy, "strategy: a disk buffer and dead letters have their own retries: use reject instead of retry")
	}
	rejects := strategy != nil && strategy.Value == "reject"
	for _, c := range p.components {
		keepsBatchProcessors := c.kind == kindInput && c.name != "broker" && hasProcessors(lookup(c.config, "batching"))
		switch {
		case c.kind == kindProcessor && c.name == "dedupe" && !inInput(c):
			p.errorf(c.key, "dedupe would drop each message that is retried after a failed write: move it to input.processors")
		case c.kind == kindProcessor && c.name == "cache" && text(c.config, "operator") == "add" && !inInput(c):
			p.warnf(c.key, "cache: add fails for each message that is retried after a failed write: deduplicate in input.processors")
		case c.kind == kindInput && c.name == "mqtt" && lookup(c.config, "clean_session") == nil:
			p.warnf(c.key, "mqtt misses what is published while the stream restarts: set clean_session: false and a client_id")
		case rejects && keepsBatchProcessors:
			p.errorf(strategy, "strategy: with reject, an error in batching.processors would discard the whole batch: use dead_letters without a strategy")
		case !deadLetters:
		case c.kind == kindProcessor && rejects && inInput(c):
			p.errorf(strategy, "strategy: reject would return the failures of an input's processors to the source: remove it, since dead_letters keeps failed messages from the output")
		case c.kind == kindOutput && c.name == "dynamic" && anyNode(c.config, hasProcessors):
			p.errorf(c.key, "dynamic: its outputs would write the messages that fail in their processors: move those to pipeline.processors, or use a broker")
		case c.kind == kindOutput && retriesForever(c.name, c.config):
			p.warnf(c.key, "%s retries without limit, so the messages that it fails to write never become dead letters", c.name)
		}
	}
}

func hasProcessors(n *yaml.Node) bool { return !isEmpty(lookup(n, "processors")) }

func retriesForever(typ string, conf *yaml.Node) bool {
	if typ == "retry" {
		elapsed, _ := time.ParseDuration(text(lookup(conf, "backoff"), "max_elapsed_time"))
		return elapsed == 0 && cmp.Or(text(conf, "max_retries"), "0") == "0"
	}
	return typ == "switch" && text(conf, "retry_until_success") == "true"
}

// takeStorage removes the buffer and the dead letters from a valid config, and sets them in gate.
func takeStorage(root *yaml.Node, gate *flow.Config) error {
	if _, fields := remove(root, deadLettersField); fields != nil {
		limit, err := parseLimit(cmp.Or(text(fields, "limit"), defaultDeadLetterLimit))
		gate.DeadLetters = &flow.DeadLetterConfig{MaxRetries: defaultMaxRetries, LimitBytes: limit}
		if err := errors.Join(err, decodeField(fields, "max_retries", &gate.DeadLetters.MaxRetries)); err != nil {
			return fmt.Errorf("%s: %w", deadLettersField, err)
		}
	}
	var err error
	switch typ, fields := bufferOf(root); typ {
	case "none":
	case diskBuffer:
		gate.Disk = &flow.DiskConfig{Sync: true}
		gate.Disk.LimitBytes, err = parseLimit(cmp.Or(text(fields, "limit"), defaultBufferLimit))
		err = errors.Join(err, decodeField(fields, "sync", &gate.Disk.Sync))
	default:
		gate.Buffer = &flow.BufferConfig{Type: typ, Sections: bufferSections(root, fields)}
		switch typ {
		case "sqlite":
			gate.Buffer.File, err = sqliteFile(fields)
		case "memory":
			gate.Buffer.MaxBatchBytes = defaultMemoryLimit
			err = decodeField(fields, "limit", &gate.Buffer.MaxBatchBytes)
		}
	}
	if err != nil {
		return fmt.Errorf("buffer: %w", err)
	}
	set(root, "buffer", newMapping(flow.GateBuffer, newMapping("", nil)))
	return nil
}

// decodeField decodes the value of key into v, unless the mapping n lacks it.
func decodeField(n *yaml.Node, key string, v any) error {
	if text(n, key) == "" {
		return nil
	}
	return lookup(n, key).Decode(v)
}

// bufferSections returns the parts of a config that its buffer needs, as the entries of a flow mapping.
func bufferSections(root, fields *yaml.Node) string {
	keys := []string{"buffer"}
	if anyNode(fields, func(n *yaml.Node) bool { return strings.HasSuffix(n.Value, "processors") }) {
		keys = append(keys, "cache_resources", "processor_resources", "rate_limit_resources", "error_handling")
	}
	var sections strings.Builder
	for _, key := range keys {
		if n := lookup(root, key); n != nil {
			fmt.Fprintf(&sections, "%s: %s,\n", key, encode(n).out.String())
		}
	}
	return sections.String()
}

// sqliteFile returns the file of a sqlite buffer, whose path is a DSN. It is zero for a database in memory.
func sqliteFile(fields *yaml.Node) (streamstate.ExternalBuffer, error) {
	dsn := text(fields, "path")
	path, options, _ := strings.Cut(dsn, "?")
	if u, err := url.Parse(dsn); err == nil && u.Scheme == "file" {
		path = cmp.Or(u.Path, u.Opaque)
	}
	if path == "" || path == ":memory:" || strings.Contains(options, "mode=memory") {
		return streamstate.ExternalBuffer{}, nil
	}
	path, err := fspath.Abs(path)
	return streamstate.ExternalBuffer{Path: path, Transformed: len(descend(fields, "", "post_processors.*")) > 0}, err
}

// takeStallTimeout removes stall_timeout from a valid config. It returns its value plus the longest
// time for which the config holds messages on purpose: in a batch, a window or a rate limit.
func takeStallTimeout(root *yaml.Node) time.Duration {
	duration := func(n *yaml.Node, key string) time.Duration {
		d, _ := time.ParseDuration(text(n, key))
		return d
	}
	var held time.Duration
	for n := range nodes(root) {
		window := lookup(n, "system_window")
		held = max(held, duration(n, "period"), duration(window, "size")+duration(window, "allowed_lateness"))
	}
	for n := range nodes(lookup(root, "rate_limit_resources")) {
		held = max(held, duration(n, "interval"))
	}
	timeout := cmp.Or(duration(root, stallTimeoutField), defaultStallTimeout)
	remove(root, stallTimeoutField)
	return timeout + held
}
