package bento

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/agent/engine/bento/flow"
)

// instrumentation is what [instrument] has added to a config and learned about it.
type instrumentation struct {
	gate flow.Config
	// stallTimeout is how long messages may wait without any getting through.
	stallTimeout time.Duration
	// catchesErrors means that some part of the config deals with the errors of processors.
	catchesErrors bool
	// rejectsErrors means that such an error returns the batch to its source.
	rejectsErrors bool
	// mergingResources holds the labels of the processor resources that merge messages.
	mergingResources []string
}

// instrument edits the config of t so that its messages pass through a gate and checkpoints.
func instrument(t *topology, stateDir string) (*instrumentation, error) {
	root := t.root
	in := &instrumentation{gate: flow.Config{StateDir: stateDir}, stallTimeout: takeStallTimeout(root)}
	outputsCatch := slices.ContainsFunc(t.outputs, func(o output) bool { return o.handling.catches })
	in.catchesErrors = outputsCatch || catches(root)
	strategy := text(lookup(root, "error_handling"), "strategy")
	in.rejectsErrors = !in.catchesErrors && (strategy == "reject" || strategy == "retry")
	t.moveEarlyBatchProcessors()
	in.guardBeforeGate(root)
	if err := takeStorage(root, &in.gate); err != nil {
		return nil, err
	}

	pipeline := lookup(lookup(root, "pipeline"), "processors")
	caughtLater := outputsCatch || catches(lookup(root, kindOutput), lookup(root, "output_resources"), lookup(root, "processor_resources"))
	in.guardProcessors(pipeline, caughtLater)
	for _, o := range t.outputs {
		in.guardOutput(t, o, caughtLater)
	}
	return in, nil
}

// guardOutput adds the checkpoints of o. caughtLater means that some output deals with errors.
func (in *instrumentation) guardOutput(t *topology, o output, caughtLater bool) {
	own := lookup(o.node, "processors")
	batching := lookup(fieldsOf(o.node), "batching")
	in.guardProcessors(own, caughtLater)
	in.allowIsolation(batching)
	in.limitRetries(o)
	if o.handling.catches {
		prependProcessor(o.node, in.checkpoint(flow.Checkpoint{Role: flow.BeforeRoute}))
	}
	last := o.node // the owner of the last processors before the output
	pipeline := lookup(t.root, "pipeline")
	if o.path == kindOutput && isEmpty(own) && hasProcessors(pipeline) {
		last = pipeline // a list of its own would cost another goroutine switch for each batch
	}
	if hasProcessors(batching) {
		caughtInside := o.wraps && caughtLater
		appendProcessor(last, in.checkpoint(flow.Checkpoint{Role: flow.BeforeBatch, Output: o.name(), Catches: caughtInside || catches(batching)}))
		in.guardProcessors(lookup(batching, "processors"), caughtInside)
		last = t.hoistBatching(o)
	}
	if !o.wraps {
		appendProcessor(last, in.checkpoint(flow.Checkpoint{Role: o.role(), Output: o.name()}))
	}
}

// guardBeforeGate makes sure that the errors of processors in front of the gate arrive there.
func (in *instrumentation) guardBeforeGate(root *yaml.Node) {
	for _, resource := range descend(root, "", "processor_resources.*") { // they can be used on either side
		if anyNode(resource.node, in.merges) {
			in.mergingResources = append(in.mergingResources, text(resource.node, "label"))
			in.guardMerges(resource.node, flow.BeforeEarlyMerge, false)
		}
	}
	for _, key := range []string{kindInput, "input_resources", "buffer"} {
		in.guardMerges(lookup(root, key), flow.BeforeEarlyMerge, false)
	}
	_, buffer := bufferOf(root)
	if list := lookup(buffer, "pre_processors"); !isEmpty(list) {
		list.Content = append(list.Content, in.checkpoint(flow.Checkpoint{Role: flow.BeforeStorage}))
	}
}

func (o output) role() flow.Role {
	switch {
	case o.typ == "reject":
		return flow.BeforeReject
	case o.typ != "drop" || o.path == kindOutput: // a pipeline that only drops has done its work by then
		return flow.BeforeOutput
	case o.handling.takesOver:
		return flow.BeforeFallbackDrop
	}
	return flow.BeforeDrop
}

// processorsOf returns the list of processors of an input, output or pipeline, which it adds if necessary.
func processorsOf(owner *yaml.Node) *yaml.Node {
	if isEmpty(lookup(owner, "processors")) {
		set(owner, "processors", &yaml.Node{Kind: yaml.SequenceNode})
	}
	return lookup(owner, "processors")
}

func prependProcessor(owner, processor *yaml.Node) {
	list := processorsOf(owner)
	list.Content = slices.Insert(list.Content, 0, processor)
}

func appendProcessor(owner, processor *yaml.Node) {
	list := processorsOf(owner)
	list.Content = append(list.Content, processor)
}

// checkpoint returns a processor for c.
func (in *instrumentation) checkpoint(c flow.Checkpoint) *yaml.Node {
	index := strconv.Itoa(len(in.gate.Checkpoints))
	in.gate.Checkpoints = append(in.gate.Checkpoints, c)
	processor := newMapping(flow.CheckpointProcessor, newScalar("!!int", index))
	set(processor, "label", newScalar("!!str", flow.InternalLabel+index))
	return processor
}

// guardProcessors puts a checkpoint before each processor of list at which a message can vanish along with
// its error. caughtLater means that something after the list deals with errors.
func (in *instrumentation) guardProcessors(list *yaml.Node, caughtLater bool) {
	if isEmpty(list) {
		return
	}
	for i := len(list.Content) - 1; i > 0 && !caughtLater && !catches(list.Content[i]); i-- {
		if filters(list.Content[i]) {
			list.Content = slices.Insert(list.Content, i, in.checkpoint(flow.Checkpoint{Role: flow.BeforeFilter}))
		}
	}
	in.guardMerges(list, flow.BeforeMerge, false)
}

// guardMerges puts a checkpoint before each processor below n that merges messages. Nothing can catch
// their errors after that. caught means that n is where the config deals with errors.
func (in *instrumentation) guardMerges(n *yaml.Node, role flow.Role, caught bool) {
	if n == nil || lookup(n, "branch") != nil || lookup(n, "workflow") != nil {
		return // these two work on copies
	}
	caught = caught || lookup(n, "catch") != nil || catches(lookup(n, "check"))
	var guarded []*yaml.Node
	for _, child := range n.Content {
		if n.Kind == yaml.SequenceNode && in.merges(child) {
			guarded = append(guarded, in.checkpoint(flow.Checkpoint{Role: role, Catches: caught || catches(child)}))
		}
		in.guardMerges(child, role, caught)
		guarded = append(guarded, child)
	}
	n.Content = guarded
}

var bloblangStatement = regexp.MustCompile(`(?m)^\s*(root\s*=[^=]|let\s|map\s)`)

// allowIsolation lets the gate end a batch after each message. See [flow.IsolatingFunction].
func (in *instrumentation) allowIsolation(policy *yaml.Node) {
	if in.gate.DeadLetters == nil || !holdsMessages(policy) {
		return
	}
	in.gate.Batches = true
	const isolating = flow.IsolatingFunction + "()"
	check := text(policy, "check")
	switch {
	case check == "":
		check = isolating
	case bloblangStatement.MatchString(check):
		check += "\nroot = if " + isolating + " { true }"
	default:
		check = isolating + " || (\n" + check + "\n)"
	}
	set(policy, "check", newScalar("!!str", check))
}

// limitRetries keeps a broker from retrying a bad message forever when the stream has dead letters. The
// parallel fan_out_fail_fast is no option: it acknowledges a message once for each output that fails.
func (in *instrumentation) limitRetries(o output) {
	fields := fieldsOf(o.node)
	pattern := text(fields, "pattern")
	if in.gate.DeadLetters != nil && o.typ == "broker" && (pattern == "" || strings.HasPrefix(pattern, "fan_out")) {
		set(fields, "pattern", newScalar("!!str", "fan_out_sequential_fail_fast"))
		for _, branch := range descend(fields, "", "outputs.*") {
			prependProcessor(branch.node, in.checkpoint(flow.Checkpoint{Role: flow.BeforeBranch}))
		}
	}
}

var inspectsError = regexp.MustCompile(`\b(errored|error|error_source_\w+)\(\s*\)`)

// catches reports whether any of the trees can clear the error of a message, or act on it.
func catches(trees ...*yaml.Node) bool {
	return slices.ContainsFunc(trees, func(n *yaml.Node) bool {
		if n == nil || lookup(n, "log") != nil || lookup(n, "metric") != nil {
			return false // these two only look
		}
		clears := lookup(n, "catch") != nil || lookup(n, "workflow") != nil || lookup(lookup(n, "retry"), "processors") != nil
		return clears || inspectsError.MatchString(n.Value) || catches(n.Content...)
	})
}

// merges reports whether a processor can make one message of several.
func (in *instrumentation) merges(processor *yaml.Node) bool {
	if label := text(processor, "resource"); label != "" {
		return slices.Contains(in.mergingResources, label)
	}
	mapping := text(processor, "mapping") + text(processor, "mutation") + text(processor, "bloblang")
	return lookup(processor, "archive") != nil || lookup(processor, "parquet_encode") != nil || strings.Contains(mapping, ".from_all(")
}

// filters reports whether a processor can drop a message.
func filters(processor *yaml.Node) bool {
	return anyNode(processor, func(n *yaml.Node) bool {
		return strings.Contains(n.Value, "deleted(") || slices.Contains([]string{"bounds_check", "dedupe", "jq", "resource", "select_parts"}, n.Value)
	})
}
