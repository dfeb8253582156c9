package bento

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/robfig/cron/v3"
	"go.yaml.in/yaml/v4"
)

// This file checks the values that Bento validates only when it starts or uses a component.

// labels holds the labels of resources by type. anyLabel means that one of them is not known yet.
type labels map[string][]string

const anyLabel = "*"

func (p *pipeline) resourceLabels() labels {
	all := labels{}
	for kind := range catalog() {
		resources := lookup(p.root, kind+"_resources")
		for i := 0; resources != nil && i < len(resources.Content); i++ {
			if r := resources.Content[i]; p.unchecked[lookup(r, "label")] {
				all[kind] = append(all[kind], anyLabel)
			} else {
				all[kind] = append(all[kind], text(r, "label"))
			}
		}
	}
	return all
}

// check returns the first problem of v, or of its elements.
func (v *value) check(defined labels) error {
	if v.node.Kind == yaml.ScalarNode {
		return v.checkScalar(v.node, defined)
	}
	for i, n := range v.node.Content {
		if v.node.Kind == yaml.MappingNode && i%2 == 0 {
			continue // n is a key, not a value
		}
		if err := v.checkScalar(n, defined); err != nil {
			return err
		}
	}
	return nil
}

var (
	// oldBool matches the YAML 1.1 booleans, which Bento accepts.
	oldBool = regexp.MustCompile(`^(?i:y|yes|n|no|on|off)$`)

	readerCodec = regexp.MustCompile(`^(auto|csv-gzip|tar-gzip|((gzip|pgzip|skipbom)/)*` +
		`(all-bytes|lines|tar|avro-ocf(:marshaler=(json|goavro))?|csv(-safe)?(:[^/])?|(delim|regex):[^/]+|chunker:[+-]?\d+)(/multipart)*)$`)
	writerCodec   = regexp.MustCompile(`(?s)^(all-bytes|append|lines|delim:.+)$`)
	archiveFormat = regexp.MustCompile(`^(tar|zip|binary|lines|json_(documents|array|map)|xml_documents_to_json(:cast)?|csv(:(?s:.))?)$`)

	compressors = []string{"flate", "gzip", "lz4", "pgzip", "snappy", "zlib", "zstd"}
	// sqlDrivers are the drivers that components.go links. The server links others for itself.
	sqlDrivers = []string{"mysql", "postgres", "sqlite"}
)

func (v *value) checkScalar(n *yaml.Node, defined labels) error {
	f := v.field
	c := v.owner
	s := n.Value
	if err := v.checkSetting(s); err != nil {
		return err
	}
	switch kind := v.resourceKind(s); {
	case n.Tag == "!!null" || (f.Interpolated && strings.Contains(s, "${!")):
		return nil
	case f.Type == "int" || f.Type == "float":
		return require(n.Tag == "!!int" || n.Tag == "!!float", "%.100q is not a number", s)
	case f.Type == "bool":
		return require(n.Tag == "!!bool" || oldBool.MatchString(s), "%.100q is not true or false", s)
	case f.Type != "string":
		return nil
	case kind != "":
		return require(slices.Contains(defined[kind], s) || slices.Contains(defined[kind], anyLabel),
			"%s resource %.100q is not defined: add it to %s_resources, or pass its file with -r", kind, s, kind)
	case s == "":
		return nil
	case c.name == "generate" && f.Name == "interval":
		return require(isDuration(s) || isCron(s), "%.100q is neither a duration, such as 30s, nor a cron expression", s)
	case f.isDuration():
		return require(isDuration(s), "%.100q is not a duration, such as 500ms, 30s or 1h30m", s)
	case f.Name == "w" && c.name == "mongodb":
		return require(s != "0", "an unacknowledged write counts as failed and is repeated forever: use 1 or majority")
	case f.Name == "dsn":
		// With this value, lib/pq 1.12 redials forever and without a pause once every host has failed.
		return require(!strings.Contains(s, "target_session_attrs=prefer-standby"), "target_session_attrs cannot be prefer-standby: use standby or any")
	case f.Name == "driver":
		return oneOf(s, sqlDrivers)
	case f.Name == "algorithm" && c.name == "compress":
		return oneOf(s, compressors)
	case f.Name == "algorithm" && c.name == "decompress":
		return oneOf(s, append([]string{"bzip2"}, compressors...))
	case f.Name == "level" && c.name == "log":
		return oneOf(strings.ToUpper(s), []string{"ERROR", "WARN", "INFO", "DEBUG", "TRACE"})
	case f.Name == "format" && c.name == "unarchive":
		return require(archiveFormat.MatchString(s), "unknown archive format %.100q", s)
	case f.Name == "codec" && c.kind == "input" && c.name != "subprocess":
		return require(readerCodec.MatchString(s), "unknown codec %.100q: use one such as lines or gzip/csv, or a scanner", s)
	case f.Name == "codec" && c.kind == "output" && c.name != "subprocess":
		return require(writerCodec.MatchString(s), "unknown codec %.100q: use all-bytes, append, lines or delim:TEXT", s)
	}
	return nil
}

func require(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}

func oneOf(s string, options []string) error {
	return require(slices.Contains(options, s), "%.100q is not available: use one of %s", s, strings.Join(options, ", "))
}

// resourceKind returns the type of resource that v's field refers to, such as "cache", or "" if it
// refers to none. s is the field's value or one of its elements.
func (v *value) resourceKind(s string) string {
	switch c, name := v.owner, v.field.Name; {
	case c.name == "resource":
		return c.kind
	case c.name == "multilevel" || (c.name == "cache" && (name == "resource" || name == "target")):
		return "cache"
	case c.name == "rate_limit" && name == "resource":
		return "rate_limit"
	case c.name == "workflow" && name == "branch_resources",
		c.name == "workflow" && name == "order" && lookup(lookup(c.config, "branches"), s) == nil:
		return "processor"
	case s == "":
		return "" // the remaining fields are optional
	case name == "cache", name == "token_cache", name == "address_cache":
		return "cache"
	case name == "rate_limit":
		return "rate_limit"
	}
	return ""
}

// durationNames are the duration fields that have neither a default nor an example.
var durationNames = []string{"conn_max_idle_time", "conn_max_life_time", "default_ttl", "duration", "expiry_window", "timeout", "ttl"}

// isDuration reports whether f holds a duration. Bento's schema declares such fields as strings, so
// this is inferred from the name, the default and the examples.
func (f *field) isDuration() bool {
	if slices.Contains(durationNames, f.Name) {
		return true
	}
	examples := append([]any{f.Default}, f.Examples...)
	return slices.ContainsFunc(examples, func(example any) bool {
		s, _ := example.(string)
		return s != "0" && isDuration(s)
	})
}

func isDuration(s string) bool {
	_, err := time.ParseDuration(s)
	return err == nil
}

func isCron(s string) bool {
	if strings.HasPrefix(s, "TZ=") {
		_, s, _ = strings.Cut(s, " ") // the linter cannot read the time zone database
	}
	if strings.Contains(s, "TZ=") {
		return false
	}
	_, err := cron.NewParser(cron.SecondOptional | cron.Minute | cron.Hour | cron.Dom | cron.Month | cron.Dow | cron.Descriptor).Parse(s)
	return err == nil
}
