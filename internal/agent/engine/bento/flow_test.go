package bento_test

import (
	"fmt"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento"
)

// numbers returns an input of the messages {"id":1} to {"id":count}, with further fields of generate.
func numbers(count int, fields string) string {
	return fmt.Sprintf(`generate: {mapping: 'root.id = counter()', interval: "", count: %d, %s}`, count, fields)
}

const (
	failThird  = `{mapping: 'root = if this.id == 3 { throw("bad") } else { this }'}`
	dropEven   = `{mapping: 'root = if this.id % 2 == 0 { deleted() }'}`
	fileOutput = `{file: {path: /dev/null}}`
)

func processors(list ...string) string {
	return "pipeline: {processors: [" + strings.Join(list, ", ") + "]}\n"
}

func TestFlowAccountsForEveryMessage(t *testing.T) {
	t.Parallel()
	input := "input: {" + numbers(10, "auto_replay_nacks: false") + "}\n"
	batches := "input: {" + numbers(10, "batch_size: 5") + "}\n"
	const output = "output: " + fileOutput + "\n"
	const archive = "{archive: {format: lines}}"
	for name, c := range map[string]struct {
		config                      string
		delivered, filtered, failed int64
		// stage is where the job must fail.
		stage string
	}{
		"plain":           {config: input + output, delivered: 10},
		"filter":          {config: batches + processors(dropEven) + output, delivered: 5, filtered: 5},
		"input filter":    {config: "input: {" + numbers(10, "") + ", processors: [" + dropEven + "]}\n" + output, delivered: 5, filtered: 5},
		"switch to drop":  {config: input + "output: {switch: {cases: [{check: this.id > 7, output: {drop: {}}}, {output: " + fileOutput + "}]}}", delivered: 7, filtered: 3},
		"drop_on":         {config: input + "output: {drop_on: {error: true, output: {file: {path: /dev/full}}}}", filtered: 10},
		"split and merge": {config: batches + processors("{mapping: 'root = [1, 2]'}", "{unarchive: {format: json_array}}", archive) + output, delivered: 10},
		"fan out":         {config: input + "output: {broker: {outputs: [" + fileOutput + ", " + fileOutput + "]}}", delivered: 10},
		"memory buffer":   {config: input + "buffer: {memory: {}}\n" + processors(dropEven) + output, delivered: 5, filtered: 5},
		"caught":          {config: input + processors(failThird, "{catch: []}") + output, delivered: 10},
		"caught by a filter": {
			config: input + processors(failThird, "{mapping: 'root = if errored() { deleted() }'}") + output, delivered: 9, filtered: 1,
		},
		"routed elsewhere": {
			config:    input + processors(failThird) + "output: {fallback: [{reject_errored: " + fileOutput + "}, " + fileOutput + "]}",
			delivered: 9, filtered: 1,
		},
		"uncaught": {config: input + processors("{catch: []}", failThird) + output, delivered: 9, failed: 1, stage: "pipeline.processors.1 (mapping)"},
		"hidden in an archive": {
			config: batches + processors("{noop: {}}", dropEven, failThird, archive) + output, delivered: 4, filtered: 5, failed: 1, stage: "pipeline.processors.2 (mapping)",
		},
		"hidden in a nested archive": {
			config: batches + processors("{processors: ["+failThird+", "+archive+"]}", "{catch: []}") + output, delivered: 9, failed: 1, stage: "pipeline.processors.0",
		},
		"hidden in an input": {
			config: "input: {" + numbers(10, "batch_size: 5") + ", processors: [" + failThird + ", " + archive + "]}\n" + output, delivered: 1, failed: 1, stage: "input.processors.0",
		},
		"in a sqlite buffer": {
			config: input + "buffer: {sqlite: {path: '${FREEHOLD_STATE_DIR}/b.db', pre_processors: [" + failThird + "]}}\n" + output, delivered: 9, failed: 1, stage: "buffer",
		},
		"metadata keeps its types": {
			config: "input: {" + numbers(10, "") + `, processors: [{mapping: 'meta m = [content(), "1".parse_json(use_number: true)]'}]}` + "\nbuffer: {disk: {}}\n" +
				processors(`{mapping: 'root = if @m.map_each(v -> v.type()) != ["bytes", "number"] { deleted() }'}`) + output,
			delivered: 10,
		},
		"hidden by a filter": {
			config: input + processors(failThird, "{mapping: 'root = deleted()'}") + output, filtered: 9, failed: 1, stage: "pipeline.processors.0 (mapping)",
		},
		"across a sqlite buffer": {
			config:    "input: {" + numbers(10, "") + ", processors: [" + failThird + "]}\nbuffer: {sqlite: {path: '${FREEHOLD_STATE_DIR}/b.db'}}\n" + output,
			delivered: 9, failed: 1, stage: "input.processors.0 (mapping)",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := newNode(t)
			r := n.observe(c.config)
			n.ended(r)
			want := hubv1.Flow{Received: 10, Delivered: c.delivered, Filtered: c.filtered, Failed: c.failed}
			if got := *r.Metrics().Flow; got != want {
				t.Errorf("flow = %+v, want %+v", got, want)
			}
			f := r.Err()
			if (f == nil) != (c.stage == "") || (f != nil && !strings.HasPrefix(f.Message, c.stage)) {
				t.Errorf("failure = %+v, want one at %q", f, c.stage)
			}
		})
	}
}

func TestProblemsOfMessagesNameTheirStage(t *testing.T) {
	t.Parallel()
	const (
		generate = "generate: {mapping: 'root = {}', interval: 20ms}"
		input    = "stall_timeout: 1s\ninput: {" + generate + "}\n"
		output   = "output: " + fileOutput + "\n"
		fail     = `{mapping: 'root = throw("bad")'}`
		hang     = "{sleep: {duration: 1h}}"
		first    = "messages_failing pipeline.processors.0 (mapping): "
	)
	for name, c := range map[string]struct{ config, want string }{
		"default strategy": {input + processors(fail) + output, first},
		"reject strategy":  {input + processors(fail) + output + "error_handling: {strategy: reject}", first},
		"retry strategy":   {input + processors(fail) + output + "error_handling: {strategy: retry}", first},
		"reject_errored":   {input + processors(fail) + "output: {reject_errored: " + fileOutput + "}", first},
		"dead letters":     {input + processors(fail) + output + "dead_letters: {max_retries: 0}", first + "most messages become dead letters"},
		"try":              {input + processors("{try: ["+fail+"]}") + output, "messages_failing pipeline.processors.0.try.0 (mapping): "},
		"branch": {
			input + processors(`{branch: {request_map: 'root = throw("bad")', processors: [{noop: {}}]}}`) + output, "messages_failing pipeline.processors.0 (branch): ",
		},
		"rejected in the input": {
			"input: {" + generate + ", processors: [" + fail + "]}\n" + output + "error_handling: {strategy: reject}", "messages_failing input.processors.0 (mapping): ",
		},
		"in the output":   {input + "output: {drop: {}, processors: [" + fail + "]}", "messages_failing output.processors.0 (mapping): "},
		"reject output":   {input + "output: {reject: no}", "messages_failing output (reject): most messages are rejected"},
		"failing check":   {input + "output: {switch: {cases: [{check: this.a > 1, output: {drop: {}}}, {output: {drop: {}}}]}}", "messages_failing output (switch): "},
		"failing buffer":  {input + "buffer: {memory: {limit: 1}}\n" + output, "component_failing buffer (memory): "},
		"hung processor":  {input + processors("{noop: {}}", hang) + output, "stalled pipeline.processors.1 (sleep): "},
		"hung in input":   {"stall_timeout: 1s\ninput: {" + generate + ", processors: [" + hang + "]}\n" + output, "stalled input.processors.0 (sleep): "},
		"behind a buffer": {input + "buffer: {disk: {}}\n" + processors(hang) + output, "stalled pipeline.processors.0 (sleep): "},
		"endless batch":   {input + "output: {broker: {outputs: [{drop: {}}], batching: {count: 100000}}}", "stalled output: "},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := newNode(t)
			r := n.observe(c.config)
			r.awaitProblem(c.want)
		})
	}
}

func TestLintOfStorageSettings(t *testing.T) {
	t.Parallel()
	const dedupe = "{dedupe: {cache: c, key: k}}"
	for settings, want := range map[string]string{
		"buffer: {disk: {limit: 2Gi, sync: false}}\ndead_letters: {max_retries: 0, limit: 5MB}\nstall_timeout: 5m": "",
		"buffer: {disk: {limit: '${LIMIT}'}}\ndead_letters: {}":                                                    "",

		"buffer: {disk: {limit: lots}}":                       `limit: "lots" is not a size`,
		"buffer: {disk: {limit: 0}}":                          `limit: "0" is not a size`,
		"buffer: {disk: {path: /x}}":                          "path",
		"dead_letters: true":                                  "write dead_letters: {}",
		"dead_letters: {retries: 1}":                          "retries",
		"dead_letters: {max_retries: -1}":                     `max_retries: "-1"`,
		"stall_timeout: 0s":                                   `stall_timeout: "0s"`,
		"dead_letters: {}\nerror_handling: {strategy: retry}": "their own retries",
		"buffer: {disk: {}}\n" + processors(dedupe) + "cache_resources: [{label: c, memory: {}}]": "move it to input.processors",
	} {
		lints := bento.Lint("input: {" + numbers(1, "") + "}\noutput: {drop: {}}\n" + settings)
		if (want == "") != (len(lints) == 0) || (want != "" && !strings.Contains(lints[0].Message, want)) {
			t.Errorf("%s: %+v, want %q", settings, lints, want)
		}
	}
}
