package bento_test

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento"
)

// withProcessor returns a config with a processor that starts at line 4, column 5.
func withProcessor(processor string) string {
	return oneMessage + "pipeline:\n  processors:\n  - " + processor + "\n" + dropOutput
}

// Each config has one problem, at the position marked with », whose message contains the text.
func TestLintPositions(t *testing.T) {
	const valid = oneMessage + dropOutput
	check := func(warning bool, cases map[string]string) {
		for marked, message := range cases {
			before, after, _ := strings.Cut(marked, "»")
			want := hubv1.Lint{Line: 1 + strings.Count(before, "\n"), Column: len(before) - strings.LastIndex(before, "\n"), Warning: warning}
			lints := bento.Lint(before + after)
			if len(lints) == 1 && strings.Contains(lints[0].Message, message) {
				want.Message = lints[0].Message
			}
			if len(lints) != 1 || lints[0] != want {
				t.Errorf("%s\ngot %+v, want %+v with %q", marked, lints, want, message)
			}
		}
	}
	check(false, map[string]string{
		"»":                         "empty",
		"»- a":                      "object",
		valid + "---\n»input: {}":   "not allowed in a resource file",
		"»" + dropOutput:            "input is missing",
		"input: »{}\n" + dropOutput: "input has no type",
		"# BENTO LINT DISABLE\n" + valid + "»nonsense: 1":                              "nonsense",
		"input: {»nats_jetstream: {urls: [a], stream: b, durable: c}}\n" + dropOutput:  "needs a subject",
		"input: {»gcp_pubsub: {project: a}}\n" + dropOutput:                            `input "gcp_pubsub" is not available; run 'freehold get components'`,
		"input: {label: a, »kafak: {}}\n" + dropOutput:                                 `did you mean "kafka"`,
		"input: {type: »s3}\n" + dropOutput:                                            `"s3" is not available`,
		oneMessage + "output: {fallback: [{»postgres: {}}]}":                           "use sql_raw",
		oneMessage + "output: {drop: {}, »stdout: {}}":                                 "two types",
		oneMessage + "output: {sql_raw: »{driver: mysql, query: x}}":                   "dsn is required",
		oneMessage + "output: {nats_jetstream: {urls: [a], subject: b, »password: c}}": "password",
		oneMessage + "output: {file: {path: '${A}', »nonsense: 1}}":                    "nonsense",
		valid + "cache_resources:\n- {label: a, noop: {}}\n- {label: »a, noop: {}}":    "at line 4",

		withProcessor("mapping: |\n      root = {}\n      root.x = »= 3"):                      "expected",
		withProcessor(`mapping: »root = "${SITE}".upercase()`):                                 "upercase",
		withProcessor("sleep: {duration: »5 minutes}"):                                         "not a duration",
		withProcessor("sleep: {duration: »${PAUSE:5}}"):                                        "not a duration",
		withProcessor("http: {url: x, timeout: »5}"):                                           "timeout: ",
		withProcessor("http: {url: x, retries: »many}"):                                        "not a number",
		withProcessor("http: {url: x, parallel: »maybe}"):                                      "not true or false",
		withProcessor("http: {url: x, rate_limit: »r}"):                                        "rate_limit_resources",
		withProcessor("resource: »r"):                                                          "processor_resources",
		withProcessor("rate_limit: {resource: »r}"):                                            "rate_limit_resources",
		withProcessor("dedupe: {key: a, cache: »c}"):                                           "cache_resources",
		withProcessor("cache: {key: a, operator: get, resource: »c}"):                          "cache_resources",
		withProcessor("workflow: {order: [[a, »b]], branches: {a: {processors: [noop: {}]}}}"): "processor_resources",
		withProcessor("compress: {algorithm: »bzip2}"):                                         "zstd",
		withProcessor("unarchive: {format: »rar}"):                                             "archive format",
		withProcessor("log: {message: a, level: »loud}"):                                       "WARN",
		withProcessor("sql_raw: {driver: »oracle, dsn: a, query: b}"):                          "mysql, postgres, sqlite",
		valid + "shutdown_timeout: »soon":                                                      "not a duration",
		valid + "cache_resources: [{label: a, multilevel: [a, »b]}]":                           `"b" is not defined: add it to cache_resources, or pass its file with -r`,
		"input: {resource: »a}\n" + dropOutput + "output_resources: [{label: a, drop: {}}]":    "input_resources",
		"input: {generate: {mapping: root = 1, interval: »1 sec}}\n" + dropOutput:              "cron",
		"input: {file: {paths: [a], codec: »zstd/lines}}\n" + dropOutput:                       "unknown codec",
		"input: {file: {paths: [a], scanner: {decompress: {algorithm: »zip}}}}\n" + dropOutput: "zstd",
		oneMessage + "output: {stdout: {codec: »csv}}":                                         "unknown codec",
		oneMessage + "output: {broker: {outputs: [drop: {}], batching: {period: »1d}}}":        "not a duration",

		oneMessage + "output: »${OUTPUT}":                                      "not a component",
		withProcessor("»${TYPE:noop}: {}"):                                     "not a component",
		withProcessor("log: {message: »'${secret:not good}'}"):                 "invalid secret reference",
		withProcessor(`mapping: »root = "${secret:q}"`):                        `use secret("q")`,
		withProcessor(`log: {message: »'${! {"a": "}"}.a + "${secret:q}" }'}`): `use secret("q")`,
		withProcessor(`mapping: »root = secret(this.name)`):                    "name in quotes",
	})
	check(true, map[string]string{
		"»" + oneMessage: "output is missing",
		valid + "»http: {address: '0.0.0.0:4195'}":                                              "http is ignored",
		valid + "»metrics: {prometheus: {}}":                                                    "metrics is ignored",
		valid + "»tracer: {jaeger: {agent_address: a}}":                                         "tracer is ignored",
		valid + "»shutdown_delay: 5s":                                                           "shutdown_delay is ignored",
		valid + "»tests: [{name: a}]":                                                           "tests is ignored",
		valid + "logger: {level: WARN, »format: json}":                                          "logger.format is ignored",
		valid + "error_handling: {strategy: reject, »log: {enabled: true}}":                     "error_handling.log is ignored",
		"input: {»stdin: {}}\n" + dropOutput:                                                    "no standard input",
		"input: {»http_server: {}}\n" + dropOutput:                                              "0.0.0.0:4195",
		withProcessor("mapping: »|\n      import \"/missing\"\n      root = this.apply(\"a\")"): "read on the node",
		withProcessor("http: {url: »'https://u:${secret:p}@host/'}"):                            "${secret:p|url}",
		withProcessor("http: {url: »'https://host/?key=${secret:p}'}"):                          "${secret:p|url}",
		withProcessor("sql_raw: {driver: postgres, query: a, dsn: »'password=${secret:p}'}"):    "${secret:p|url}",
	})
}

func TestLintValidPipelines(t *testing.T) {
	for _, content := range []string{
		`{"input":{"generate":{"mapping":"root = {}","count":"${N}"}},"output":{"drop":{}}}`,
		"input: {generate: {mapping: root = 1, interval: 'TZ=Europe/Berlin 0 * * * *'}}\n" + dropOutput,
		"input: {nats_jetstream: {urls: [${URL}], subject: a, queue: q, auth: {nkey_file: f}, ack_wait: ${WAIT}, deliver: ${FROM}}}\n" + dropOutput,
		"input: {kafka_franz: {seed_brokers: ${BROKERS}, topics: [${TOPIC}], consumer_group: ${GROUP}, tls: {enabled: ${TLS}}}}\n" + dropOutput,
		"input: {dynamic: {}}\nhttp: {address: '${LISTEN}'}\nmetrics: {none: {}}\n" + dropOutput,
		withProcessor("resource: a") + "processor_resources: [{label: ${LABEL}, noop: {}}]",
		withProcessor("sleep: {duration: '${! this.pause }'}"),
		withProcessor("compress: {algorithm: zstd}"),
		withProcessor("mapping: root = this.${METHOD}() + ${N} + secret(\"a\")"),
		withProcessor("mapping: |\n      # not ${secret:a}\n      root = this.secret"),
		withProcessor("http: {url: 'https://u:${secret:p|url}@${secret:host}/${! @a }', headers: {a: '${! @a } ${secret:p}'}}"),
		withProcessor("sql_raw: {driver: mysql, query: a, dsn: 'u:${secret:p}@tcp(host)/db'}"),
	} {
		if lints := bento.Lint(content); len(lints) > 0 {
			t.Errorf("%s\n%+v", content, lints)
		}
	}
}

// Executing any part of this config would create the marker or leak the variable.
func TestLintHasNoSideEffects(t *testing.T) {
	dir := t.TempDir()
	marker := filepath.Join(dir, "marker")
	t.Setenv("HUB_PASSWORD", "do-not-tell")
	content := `
input:
  csv:
    paths: ["` + marker + `"]
pipeline:
  processors:
    - mapping: |
        root.file = file("/etc/passwd")
        root.password = env("HUB_PASSWORD")
        root.other = "${HUB_PASSWORD}"
    - sleep: {duration: "${HUB_PASSWORD:unset}"}
    - command: {name: touch, args_mapping: 'root = ["` + marker + `"]'}
output:
  file: {path: "` + marker + `"}
cache_resources:
  - label: c
    file: {directory: "` + marker + `"}
`
	lints := bento.Lint(content)
	if len(lints) != 1 || !strings.Contains(lints[0].Message, `"unset" is not a duration`) {
		t.Errorf("lints = %+v", lints)
	}
	if entries, _ := os.ReadDir(dir); len(entries) > 0 {
		t.Errorf("Lint created %v", entries)
	}
}

func TestLintPathologicalInput(t *testing.T) {
	var aliases strings.Builder
	aliases.WriteString("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n")
	for i := range 12 {
		n := string(rune('a' + i))
		prev := "a0"
		if i > 0 {
			prev = string(rune('a'+i-1)) + "1"
		}
		aliases.WriteString(n + "1: &" + n + "1 [" + strings.Repeat("*"+prev+", ", 9) + "*" + prev + "]\n")
	}
	for name, content := range map[string]string{
		"aliases of aliases": aliases.String(),
		"itself":             "a: &a [*a]\n",
		"deep brackets":      "input: {generate: {mapping: 'root = " + strings.Repeat("(", 5000) + "'}}\noutput: {drop: {}}\n",
	} {
		if lints := bento.Lint(content); len(lints) == 0 {
			t.Errorf("%s: no lint errors", name)
		}
	}
}

func FuzzLint(f *testing.F) {
	for _, s := range []string{
		"input: {generate: {mapping: 'root = {}'}}\noutput: {drop: {}}", "a: &a [*a]", "input: ${secret:x}\noutput: ${A:b}",
		"input:\n  broker:\n    inputs:\n      - file: {paths: [a]}\noutput:\n  switch:\n    cases:\n      - check: this.a == 1\n        output: {drop: {}}",
		"# BENTO LINT DISABLE\n<<: {a: b}",
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, content string) {
		for _, l := range bento.Lint(content) {
			if l.Line < 1 || l.Column < 1 || l.Message == "" {
				t.Errorf("%+v", l)
			}
		}
	})
}

func BenchmarkLint(b *testing.B) {
	for _, mappings := range []int{3, 50} {
		content := "input: {generate: {mapping: 'root = {}'}}\npipeline:\n  processors:\n" +
			strings.Repeat("    - mapping: 'root.a = this.b.uppercase() + (this.c | \"x\").string()'\n", mappings) + "output: {drop: {}}\n"
		b.Run(strconv.Itoa(mappings)+"-mappings", func(b *testing.B) {
			for b.Loop() {
				bento.Lint(content)
			}
		})
	}
}
