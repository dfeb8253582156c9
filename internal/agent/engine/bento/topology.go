package bento

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"
)

// Component kinds.
const (
	kindInput     = "input"
	kindProcessor = "processor"
	kindOutput    = "output"
)

// generatedLabel is the prefix of the labels that describe adds.
const generatedLabel = "freehold_"

// wrappers maps each input or output that contains others to the path of its children, where "*"
// stands for every element of a list.
var wrappers = map[string]string{
	"input.batched": "child", "input.broker": "inputs.*", "input.read_until": "input", "input.sequence": "inputs.*",
	"output.broker": "outputs.*", "output.drop_on": "output", "output.fallback": "*", "output.reject_errored": "",
	"output.retry": "output", "output.switch": "cases.*.output",
}

// description is what the config says about a component.
type description struct {
	path, label, kind, typ string
	target                 target
	// login is nil unless probes check the credentials.
	login loginFunc
	// stallAfter is how long a write may take. Zero means that there is no limit.
	stallAfter time.Duration
	handling   handling
}

// handling is what the enclosing outputs do when an output fails.
type handling struct {
	// dropErrors matches the errors for which a message is dropped.
	dropErrors []*regexp.Regexp
	// dropBlocked means that messages are dropped while the output does not take them.
	dropBlocked bool
	// fallback means that a failed message goes to another output.
	fallback bool
	// retried means that an enclosing output repeats a failed write.
	retried bool
	// takesOver means that the output gets the messages that another has failed to write.
	takesOver bool
	// catches means that messages with an error come to the output because the output directly around it
	// sends them there.
	catches bool
}

var anyError = regexp.MustCompile("")

func (h handling) drops(err string) bool {
	return slices.ContainsFunc(h.dropErrors, func(r *regexp.Regexp) bool { return r.MatchString(err) })
}

// within returns the handling for a child of the wrapper typ, whose fields are in conf.
func (h handling) within(typ string, conf, child *yaml.Node) handling {
	h.dropErrors = slices.Clip(h.dropErrors)
	h.catches = false
	switch typ {
	case "broker":
		h.retried = h.retried || slices.Contains([]string{"", "fan_out", "fan_out_sequential"}, text(conf, "pattern"))
	case "switch":
		h.retried = h.retried || text(conf, "retry_until_success") == "true"
		for _, c := range descend(conf, "", "cases.*") {
			h.catches = h.catches || catches(lookup(c.node, "check"))
			if lookup(c.node, kindOutput) == child {
				break
			}
		}
	case "retry":
		h.retried = true
		if n := text(conf, "max_retries"); n == "" || n == "0" {
			h.dropErrors, h.fallback = nil, false // errors do not reach the enclosing output
		}
	case "drop_on":
		h.dropBlocked = h.dropBlocked || text(conf, "back_pressure") != ""
		if text(conf, "error") == "true" {
			h.dropErrors = append(h.dropErrors, anyError)
		}
		for _, pattern := range descend(conf, "", "error_patterns.*") {
			if r, err := regexp.Compile(pattern.node.Value); err == nil {
				h.dropErrors = append(h.dropErrors, r)
			}
		}
	case "fallback":
		i := slices.Index(conf.Content, child)
		h.takesOver = h.takesOver || i > 0
		h.catches = slices.ContainsFunc(conf.Content[:i], rejectsErrored)
		if i+1 < len(conf.Content) {
			h.fallback = true
			if typeOf(conf.Content[i+1]) == "drop" {
				h.dropErrors = append(h.dropErrors, anyError)
			}
		}
	}
	return h
}

func rejectsErrored(output *yaml.Node) bool {
	return anyNode(output, func(n *yaml.Node) bool { return lookup(n, "reject_errored") != nil })
}

// output is an output of the config.
type output struct {
	description
	node *yaml.Node
	// wraps means that it passes its messages to other outputs.
	wraps bool
}

// topology describes the components of a config.
type topology struct {
	root *yaml.Node
	// endpoints holds the innermost inputs and outputs, by label or, without one, by path.
	endpoints map[string]description
	// resources holds the handling of the outputs that refer to each resource.
	resources map[string]handling
	outputs   []output
	inputs    []*yaml.Node
	// paths holds the location of each list and mapping in the user's config.
	paths map[*yaml.Node]string
}

// describe returns the topology of config. In its copy of the config, it labels every nested input and
// output. Bento's own paths do not identify them: all cases of a switch have the same one. It
// also selects [mqttSessionInput] where that applies. config comes from [resolve], so it has no
// aliases or merge keys.
func describe(config string) (*topology, error) {
	t := &topology{endpoints: map[string]description{}, resources: map[string]handling{}, paths: map[*yaml.Node]string{}}
	var document yaml.Node
	if err := yaml.Unmarshal([]byte(cmp.Or(config, "{}")), &document); err != nil {
		return nil, fmt.Errorf("parse the config: %w", err)
	}
	t.root = document.Content[0]
	if lookup(t.root, kindOutput) == nil {
		set(t.root, kindOutput, newMapping("stdout", newMapping("", nil))) // Bento's default
	}
	t.recordPaths(t.root, "")
	for _, kind := range []string{kindInput, kindOutput} {
		for _, c := range slices.Concat(descend(t.root, "", kind), descend(t.root, "", kind+"_resources.*")) {
			t.walk(kind, c, t.resources[text(c.node, "label")])
		}
	}
	return t, nil
}

func (t *topology) walk(kind string, c located, h handling) {
	typ := typeOf(c.node)
	conf := fieldsOf(c.node)
	d := description{path: c.path, label: text(c.node, "label"), kind: kind, typ: typ, handling: h}
	children, wraps := wrappers[kind+"."+typ]
	if kind == kindOutput {
		t.outputs = append(t.outputs, output{description: d, node: c.node, wraps: wraps || typ == "resource"})
	} else {
		t.inputs = append(t.inputs, c.node)
	}
	if conf == nil {
		return
	}
	if typ == "resource" {
		h.catches = false
		t.resources[conf.Value] = h
		return
	}
	if wraps {
		for _, inner := range descend(conf, c.path+"."+typ, children) {
			t.walk(kind, inner, h.within(typ, conf, inner.node))
		}
		return
	}
	d.target = targetOf(typ, conf)
	if text(conf, "rate_limit") == "" {
		timeout, _ := time.ParseDuration(text(conf, "timeout"))
		d.stallAfter = max(stallAfter, timeout)
	}
	if kind == kindInput {
		useMQTTSession(c.node)
	} else {
		d.login = loginOf(typ, conf)
	}
	key := d.label
	switch {
	case key != "":
	case c.path == kind:
		key = c.path
	default:
		key = generateLabel(c.node, c.path)
	}
	t.endpoints[key] = d
}

// generateLabel gives the component at path a label, and returns it.
func generateLabel(component *yaml.Node, path string) string {
	label := generatedLabel + strings.ReplaceAll(path, ".", "_")
	set(component, "label", newScalar("!!str", label))
	return label
}

func (t *topology) recordPaths(n *yaml.Node, path string) {
	t.paths[n] = strings.TrimPrefix(path, ".")
	for i, child := range n.Content {
		switch {
		case child.Kind == yaml.ScalarNode:
		case n.Kind == yaml.SequenceNode:
			t.recordPaths(child, path+"."+strconv.Itoa(i))
		case i%2 == 1:
			t.recordPaths(child, path+"."+n.Content[i-1].Value)
		}
	}
}

var movedProcessors = regexp.MustCompile(`(\.broker\.outputs\.0)?\.processors\.\d+\.` + batchProcessorName)

// originalPath converts a path in the instrumented config to the one in the user's config. The result is
// approximate where Bento's paths do not follow the config, as in resources.
func (t *topology) originalPath(path string) string {
	for end := len(path); end > 0; end = strings.LastIndex(path[:end], ".") {
		found := descend(t.root, "", path[:end])
		if len(found) == 1 && t.paths[found[0].node] != "" {
			return t.paths[found[0].node] + movedProcessors.ReplaceAllString(path[end:], ".batching.processors")
		}
	}
	return path
}

// lookup describes the component that Bento identifies by path and label.
func (t *topology) lookup(kind, path, label string) description {
	if d, ok := t.endpoints[componentKey(path, label)]; ok && d.kind == kind {
		return d
	}
	d := description{path: t.originalPath(path), label: label, kind: kind}
	if path == kind+"_resources" {
		path += ".*"
	}
	for _, c := range descend(t.root, "", path) {
		if text(c.node, "label") == label {
			d.path, d.typ = t.originalPath(c.path), typeOf(c.node)
		}
	}
	return d
}

// pathOf returns the location in the config of what Bento identifies by path and label.
func (t *topology) pathOf(path, label string) string {
	if d, ok := t.endpoints[label]; ok {
		return d.path
	}
	return t.originalPath(path)
}

func componentKey(path, label string) string {
	if label != "" {
		return label
	}
	return path
}

// located is a node and its path from the root of the config.
type located struct {
	node *yaml.Node
	path string
}

// descend returns the nodes that match a dot-separated pattern below n, whose path is at.
func descend(n *yaml.Node, at, pattern string) (found []located) {
	if n == nil {
		return nil
	}
	if pattern == "" {
		return []located{{n, strings.TrimPrefix(at, ".")}}
	}
	step, rest, _ := strings.Cut(pattern, ".")
	if n.Kind != yaml.SequenceNode {
		return descend(lookup(n, step), at+"."+step, rest)
	}
	for i, element := range n.Content {
		if index := strconv.Itoa(i); step == "*" || step == index {
			found = append(found, descend(element, at+"."+index, rest)...)
		}
	}
	return found
}

// fieldsOf returns the fields of a component, or nil if they are omitted.
func fieldsOf(n *yaml.Node) *yaml.Node { return cmp.Or(lookup(n, typeOf(n)), lookup(n, "plugin")) }

// typeOf returns the type of a component, such as kafka.
func typeOf(n *yaml.Node) string {
	if typ := text(n, "type"); typ != "" || n.Kind != yaml.MappingNode {
		return typ
	}
	for pair := range slices.Chunk(n.Content, 2) {
		if key := pair[0].Value; key != "label" && key != "processors" {
			return key
		}
	}
	return ""
}
