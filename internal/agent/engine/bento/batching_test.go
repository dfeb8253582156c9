package bento_test

import (
	"fmt"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento"
)

// placement is a config in which PROCESSOR runs at stage. POLICY is a batch policy that contains it,
// and BATCHED is a SINK with that policy.
type placement struct{ input, rest, stage string }

var placements = map[string]placement{
	"output batch": {rest: "output: BATCHED", stage: "output.http_client.batching.processors.0 (mapping)"},
	"broker batch": {rest: "output: {broker: {outputs: [SINK], batching: {POLICY}}}", stage: "output.broker.batching.processors.0 (mapping)"},
	"nested batch": {
		rest:  "output: {broker: {outputs: [{reject_errored: BATCHED}], batching: {count: 1, processors: [{noop: {}}]}}}",
		stage: "output.broker.outputs.0.reject_errored.http_client.batching.processors.0 (mapping)",
	},
	"resource": {rest: "output: {resource: r}\noutput_resources: [{label: r, <<: BATCHED}]", stage: "output_resources.batching.processors.0"},
	"after a case for errors": {
		rest:  "output: {switch: {cases: [{check: errored(), output: {drop: {}}}, {output: {processors: [PROCESSOR], <<: SINK}}]}}",
		stage: "output.switch",
	},
	"input broker":  {input: "{broker: {inputs: [SOURCE], batching: {POLICY}}}", rest: "output: SINK", stage: "input.broker.batching.processors.0 (mapping)"},
	"batched input": {input: "{batched: {child: SOURCE, policy: {POLICY}}}", rest: "output: SINK", stage: "input.batched.policy.processors.0 (mapping)"},
	"buffer":        {rest: "buffer: {memory: {limit: 20, batch_policy: {enabled: true, POLICY}}}\noutput: SINK", stage: "buffer"},
}

func (p placement) config(sink *table, processor string) string {
	source := "{" + numbers(6, "") + "}"
	if p.input == "" {
		p.input = source
	}
	policy := "count: 4, period: 10ms, processors: [" + processor + "]"
	return strings.NewReplacer("SOURCE", source, "SINK", sink.output(""), "BATCHED", sink.output("batching: {"+policy+"}"),
		"POLICY", policy, "PROCESSOR", processor).Replace("input: " + p.input + "\n" + p.rest + "\n")
}

func TestFailedMessageIsNeitherWrittenNorShown(t *testing.T) {
	t.Parallel()
	const fail = `{mapping: 'root = if this.id == 3 { throw("card%v".format(this.id)) } else { this }'}`
	for name, p := range placements {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, sink := newNode(t), newTable(t, false, "")
			list := fail
			if p.input == "" && name != "buffer" {
				list += ", {archive: {format: lines}}"
			}
			m := n.complete(p.config(sink, list) + "dead_letters: {max_retries: 1}\nlogger: {level: DEBUG}")
			sink.expect(t, 5)
			if *m.Flow != (hubv1.Flow{Received: 6, Delivered: 5, Failed: 1}) {
				t.Errorf("flow = %+v", m.Flow)
			}
			l := n.deadLetters()
			if len(l) != 1 || string(l[0].Message.Content) != third || !strings.HasPrefix(l[0].Stage, p.stage) || !strings.Contains(l[0].Error, "card3") {
				t.Errorf("dead letters = %+v", l)
			}
			if visible := fmt.Sprint(n.log.String(), m.Components); strings.Contains(visible, "card3") {
				t.Errorf("the dead letter is visible to all: %s", visible)
			}
		})
	}
}

func TestFilteredBatchesAreAcknowledged(t *testing.T) {
	t.Parallel()
	for name, p := range placements {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newNode(t).complete(p.config(newTable(t, false, ""), "{mapping: root = deleted()}"))
			if *m.Flow != (hubv1.Flow{Received: 6, Filtered: 6}) {
				t.Errorf("flow = %+v", m.Flow)
			}
		})
	}
}

func TestBatchPolicyYieldsOneBatch(t *testing.T) {
	t.Parallel()
	sink := newTable(t, false, "1")
	newNode(t).complete("dead_letters: {}\ninput: {" + numbers(4, "batch_size: 4") + "}\noutput: {broker: {batching: {count: 4, processors: [{split: {}}]}, " +
		"outputs: [{processors: [{mapping: root = batch_size()}], <<: " + sink.output("") + "}]}}")
	sink.expect(t, 1)
}

func TestBatchProcessorsOfABufferKeepTheOrder(t *testing.T) {
	t.Parallel()
	// On a second thread, the other batches would overtake the first.
	const list = `{sleep: {duration: '${! if this.id == 1 { "100ms" } else { "0s" } }'}}, {mapping: 'root = if this.id == 3 { deleted() } else { this.id }'}`
	sink := newTable(t, false, "")
	newNode(t).complete("input: {" + numbers(5, "") + "}\nbuffer: {memory: {batch_policy: {enabled: true, count: 1, processors: [" + list + "]}}}\n" +
		"output: " + sink.output("max_in_flight: 1"))
	sink.mu.Lock()
	defer sink.mu.Unlock()
	if got := strings.Join(sink.rows, " "); got != "1 2 4 5" {
		t.Errorf("rows = %s, want 1 2 4 5", got)
	}
}

func TestDeadLettersRefuseProcessorsInDynamicOutputs(t *testing.T) {
	t.Parallel()
	lints := bento.Lint("dead_letters: {}\ninput: {" + numbers(1, "") + "}\noutput: {dynamic: {outputs: {a: {drop: {}, processors: [" + failThird + "]}}}}")
	if !strings.Contains(fmt.Sprint(lints), "move those to pipeline.processors") {
		t.Errorf("lints = %+v", lints)
	}
}

func TestLintBatchesThatOutlastAStop(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		buffer, policy string
		lints          int
		want           string
	}{
		{"memory", "period: 1m", 2, "each update would lose"},
		{"memory", "period: 20s, jitter: 1", 2, "each update would lose"},
		{"memory", "count: 10", 2, "each update would lose"},
		{"memory", "count: 10, period: 20s", 1, "memory loses its messages in a crash"},
		{"none", "period: 1m", 1, "unless the source sends it again"},
		{"none", "count: 1, period: 1m", 0, ""},
		{"disk", "period: 1m", 0, ""},
	} {
		const config = "input: {%s}\nbuffer: {%s: {}}\noutput: {broker: {outputs: [{drop: {}}], batching: {%s}}}"
		lints := bento.Lint(fmt.Sprintf(config, numbers(1, ""), c.buffer, c.policy))
		if len(lints) != c.lints || !strings.Contains(fmt.Sprint(lints), c.want) {
			t.Errorf("%s, %s: lints = %v, want %q", c.buffer, c.policy, lints, c.want)
		}
	}
}

func TestLintCleanSessionWithDiskBuffer(t *testing.T) {
	t.Parallel()
	for session, want := range map[string]int{"": 1, "clean_session: true": 0, "clean_session: false": 0} {
		const config = "input: {mqtt: {urls: ['tcp://broker:1883'], topics: [t], client_id: c, %s}}\nbuffer: {disk: {}}\noutput: {drop: {}}"
		if lints := bento.Lint(fmt.Sprintf(config, session)); len(lints) != want {
			t.Errorf("%q: lints = %v, want %d", session, lints, want)
		}
	}
}
