package bento

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/agent/engine/bento/flow"
)

// If the processors of a batch policy remove every message, Bento acknowledges the batch only along with
// the next one, which may never come. This file moves them to an ordinary list of processors directly
// after the policy, where filters and checkpoints can remove messages.

const batchProcessorName = "freehold_batch"

// batchProcessor runs processors and, as a batch policy does, joins their results into one batch.
type batchProcessor []*service.OwnedProcessor

func registerBatchProcessor(env *service.Environment) error {
	spec := service.NewConfigSpec().Field(service.NewProcessorListField(""))
	return env.RegisterBatchProcessor(batchProcessorName, spec, func(conf *service.ParsedConfig, _ *service.Resources) (service.BatchProcessor, error) {
		processors, err := conf.FieldProcessorList()
		return batchProcessor(processors), err
	})
}

func (p batchProcessor) ProcessBatch(ctx context.Context, batch service.MessageBatch) ([]service.MessageBatch, error) {
	results, err := service.ExecuteProcessors(ctx, p, batch)
	joined := slices.Concat(results...)
	if err != nil || len(joined) == 0 {
		return nil, err
	}
	return []service.MessageBatch{joined}, nil
}

func (p batchProcessor) Close(ctx context.Context) (err error) {
	for _, processor := range p {
		err = errors.Join(err, processor.Close(ctx))
	}
	return err
}

// moveProcessors puts the processors of a batch policy, if it has any, in front of those of owner.
func (t *topology) moveProcessors(policy, owner *yaml.Node) {
	_, list := remove(policy, "processors")
	if isEmpty(list) {
		return
	}
	processor := newMapping(batchProcessorName, list)
	set(processor, "label", newScalar("!!str", flow.InternalLabel+strings.ReplaceAll(t.paths[list], ".", "_")))
	prependProcessor(owner, processor)
}

// moveEarlyBatchProcessors handles the batch policies of inputs and of the buffer. Those of Kafka and
// Kinesis inputs can stay, since nothing waits for their acknowledgments.
func (t *topology) moveEarlyBatchProcessors() {
	for _, input := range t.inputs {
		switch typeOf(input) {
		case "broker":
			t.moveProcessors(lookup(fieldsOf(input), "batching"), input)
		case "batched":
			t.moveProcessors(lookup(fieldsOf(input), "policy"), input)
		}
	}
	_, buffer := bufferOf(t.root)
	policy := lookup(buffer, "batch_policy")
	if text(policy, "enabled") == "true" && filters(lookup(policy, "processors")) {
		if !hasProcessors(lookup(t.root, "pipeline")) {
			set(t.root, "pipeline", newMapping("threads", newScalar("!!int", "1"))) // more would reorder the batches
		}
		t.moveProcessors(policy, lookup(t.root, "pipeline"))
	}
}

// hoistBatching turns o.node into a broker that keeps the output's own processors and its batch policy.
// It returns the broker's only child: the original output, with the processors of the policy.
func (t *topology) hoistBatching(o output) *yaml.Node {
	_, policy := remove(fieldsOf(o.node), "batching")
	_, own := remove(o.node, "processors")
	inner := &yaml.Node{Kind: yaml.MappingNode, Content: o.node.Content}
	t.paths[inner] = o.path
	t.moveProcessors(policy, inner)

	broker := newMapping("outputs", &yaml.Node{Kind: yaml.SequenceNode, Content: []*yaml.Node{inner}})
	set(broker, "pattern", newScalar("!!str", "greedy")) // the default would retry without limit
	set(broker, "batching", policy)
	o.node.Content = newMapping("broker", broker).Content
	if own != nil {
		set(o.node, "processors", own)
	}

	key := cmp.Or(text(inner, "label"), o.path)
	resources := lookup(t.root, "output_resources")
	if resources != nil && slices.Contains(resources.Content, o.node) {
		remove(inner, "label")
		set(o.node, "label", newScalar("!!str", o.label))
	}
	if d, ok := t.endpoints[key]; ok && text(inner, "label") == "" {
		delete(t.endpoints, key)
		t.endpoints[generateLabel(inner, o.path)] = d
	}
	return inner
}

// holdsMessages reports whether a batch policy, which may be nil, can make a message wait for others.
func holdsMessages(policy *yaml.Node) bool {
	return slices.ContainsFunc([]string{"count", "byte_size", "period", "check"}, func(key string) bool {
		return !slices.Contains([]string{"", "0", "1"}, text(policy, key))
	})
}

// maxDrainedPeriod is the longest period of a batch that is still written when its stream stops.
const maxDrainedPeriod = 20 * time.Second

// lintDrain reports the messages that a stop would not deliver. Bento never ends a batch early, which
// could split a group of messages or overwrite an object that is named after the time.
func (p *pipeline) lintDrain() {
	const remedy = "set a period of at most %s including jitter, or use buffer: {disk: {}}"
	buffer, _ := bufferOf(p.root)
	for _, c := range p.components {
		if c.kind == "buffer" && c.name == "memory" {
			p.warnf(c.key, "memory loses its messages in a crash, and in an update while the output is down: use disk to keep them")
		}
		policy := lookup(c.config, "batching")
		if c.kind != kindOutput || !holdsMessages(policy) || text(policy, "count") == "1" {
			continue
		}
		period, _ := time.ParseDuration(text(policy, "period")) // zero for a variable
		jitter, _ := strconv.ParseFloat(text(policy, "jitter"), 64)
		long := period.Seconds()*(1+jitter) > maxDrainedPeriod.Seconds()
		switch {
		case buffer == "memory" && (long || text(policy, "period") == ""):
			p.errorf(policy, "batching: with a memory buffer, each update would lose the unfinished batch: "+remedy, maxDrainedPeriod)
		case buffer == "none" && long:
			p.warnf(policy, "batching: an update loses the unfinished batch, unless the source sends it again: "+remedy, maxDrainedPeriod)
		}
	}
}
