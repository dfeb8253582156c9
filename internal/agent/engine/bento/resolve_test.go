package bento

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// resolveWith uses values for both variables and secrets, and returns the names that were read.
func resolveWith(content string, values map[string]string) (job, []string, error) {
	read := map[string]bool{}
	variable := func(name string) (string, bool) {
		read[name] = true
		value, ok := values[name]
		return value, ok
	}
	j, err := resolve(content, func(name string) (string, error) {
		if value, ok := variable(name); ok {
			return value, nil
		}
		return "", errors.New("no such secret")
	}, variable)
	return j, slices.Sorted(maps.Keys(read)), err
}

func TestSubstitution(t *testing.T) {
	values := map[string]string{
		"N": "5", "YES": "true", "LIST": "[500, 503]", "MAP": "{a: b}", "EMPTY": "", "ZERO": "007", "YAML": "x, verb: PUT}\n- a: [",
	}
	for fields, want := range map[string]string{
		`retries: ${N}, parallel: ${YES}, timeout: ${N}s`:            `retries: 5, parallel: true, timeout: 5s`,
		`retries: "${secret:N}", url: ${N}, verb: ${ZERO}`:           `retries: 5, url: "5", verb: "007"`,
		`drop_on: ${LIST}, backoff_on: ${N}, successful_on: [${N}]`:  `drop_on: [500, 503], backoff_on: [5], successful_on: [5]`,
		`drop_on: ${UNSET:[1, 2]}, backoff_on: ${EMPTY}`:             `drop_on: [1, 2], backoff_on: []`,
		`headers: ${MAP}, jwt: {claims: {a${N}: ${N}, b: "${N}"}}`:   `headers: {a: b}, jwt: {claims: {a5: 5, b: "5"}}`,
		`url: ${UNSET:http://a:1/#b}, verb: ${EMPTY:GET}`:            `url: "http://a:1/#b", verb: GET`,
		`url: ${UNSET:""}, verb: "${UNSET:\t}", proxy_url: ${EMPTY}`: `url: "", verb: "\t", proxy_url: ""`,
		`url: ${{N}}, verb: ${UNSET:${secret:N}}`:                    `url: "${N}", verb: "5"`,
		`url: ${UNSET:${! @a }}, verb: &v ${N}, retries: *v`:         `url: "${! @a }", verb: "5", retries: 5`,
		`url: ${YAML}`:            `url: "x, verb: PUT}\n- a: ["`,
		`url: ${secret:YAML|url}`: `url: x%2C%20verb%3A%20PUT%7D%0A-%20a%3A%20%5B`,
	} {
		wrap := func(s string) string { return "pipeline: {processors: [http: {" + s + "}]}" }
		j, _, err := resolveWith(wrap(fields), values)
		var got, wanted any
		if err := errors.Join(err, yaml.Unmarshal([]byte(j.Config), &got), yaml.Unmarshal([]byte(wrap(want)), &wanted)); err != nil {
			t.Errorf("%s: %v", fields, err)
		} else if diff := cmp.Diff(wanted, got); diff != "" {
			t.Errorf("%s: %s", fields, diff)
		}
	}
}

func TestOnlyUsedVariablesAreRead(t *testing.T) {
	j, read, err := resolveWith(`
# ${COMMENT}
http: {address: "${IGNORED}"}
metrics: {statsd: {address: "${IGNORED}"}}
shutdown_timeout: ${GRACE}
input:
  generate:
    mapping: |
      # env("COMMENT") ${COMMENT}
      root = env("A") + "${{ESCAPED}} ${B:b} env(\"QUOTED\")"
`, map[string]string{"GRACE": "7s"})
	if err != nil || j.Grace != 7*time.Second || !slices.Equal(read, []string{"A", "B", "GRACE"}) {
		t.Errorf("read %v, grace %s, error %v", read, j.Grace, err)
	}
}

func TestUnusableValues(t *testing.T) {
	values := map[string]string{"TEXT": `a" + 1`, "NESTED": "[{command: {}}]", "RAW": `a"""`, "BIG": strings.Repeat("\x01", maxResolved/4)}
	missing := func(message string) hubv1.Failure {
		return hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeVariableMissing, Message: message}
	}
	secret := func(message string) hubv1.Failure {
		return hubv1.Failure{Class: hubv1.ClassTransient, Code: "secret_missing", Message: message}
	}
	for processor, want := range map[string]hubv1.Failure{
		`http: {url: "${B}${A}${B}", retries: ${C}}`: missing("${A}, ${B}, ${C} on this node: set it with 'freehold set variable'"),
		`http: {retries: ${TEXT}}`:                   missing(`${TEXT} on this node: line 1: retries: "a\" + 1" is not a number`),
		`http: {timeout: ${TEXT}}`:                   missing("not a duration"),
		`http: {drop_on: ${NESTED}}`:                 missing("list of values"),
		`resource: ${TEXT}`:                          missing("not defined"),
		`mapping: root = """${RAW}"""`:               missing("would become Bloblang code"),
		`mapping: root = ${secret:TEXT}`:             secret("would become Bloblang code"),
		`mapping: root = secret("none")`:             secret(`"none"`),
		`http: {url: ${secret:BIG}}`:                 engine.InvalidConfig("exceeds 16 MiB").Failure,
		`http: {url: ${BIG}${BIG}${BIG}}`:            engine.InvalidConfig("more than 8 MiB").Failure,
	} {
		_, _, err := resolveWith("pipeline: {processors: ["+processor+"]}", values)
		failed, ok := errors.AsType[*engine.Error](err)
		if !ok || failed.Failure.Class != want.Class || failed.Failure.Code != want.Code || !strings.Contains(failed.Failure.Message, want.Message) {
			t.Errorf("%s: %.200v, want %+v", processor, err, want)
		}
	}
}

func TestResolveFindsCommands(t *testing.T) {
	for config, want := range map[string]bool{
		"input: {stdin: {}}":                false,
		"input: {subprocess: {name: date}}": true,
		"output: {dynamic: {}}":             true,
		"processor_resources: [{label: p, try: [{command: {name: date}}]}]": true,
	} {
		j, err := resolve(config, nil, nil)
		if err != nil || j.mayRunCommands != want {
			t.Errorf("%s: mayRunCommands = %t, %v; want %t", config, j.mayRunCommands, err, want)
		}
	}
}
