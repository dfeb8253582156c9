package cli

import (
	"fmt"
	"strings"
	"sync"
	"testing"
)

func TestVariableCommands(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.file("site.yaml", "# Berlin\nvariables:\n  PORT: 0080 # the proxy\n  OLD: x\nlimits: {memory: 64Mi}\n")
		s.ok("create", "node", "pending")
		golden(t, "variable", s.transcript("get variables", "configure node local -f site.yaml",
			"set variable local SITE=berlin PORT=81 URL=http://a/?b=c EMPTY=", "unset variables node/local OLD NONE", "export cv cfg-3",
			"set variable -n pending SITE=null", "get variables", "get vars -n pending", "get variable local/PORT -o jsonpath={.spec.value}",
			"unset variable pending SITE", "set variable node pending A=1", "export cv cfg-6", "get variable local/OLD", "get variables -n none",
			"set variable none A=1", "set variable local", "set variable A=1 B=2", "set variable local A", "unset variable local A=1",
			"set variable local my-site=1", "set variable local FREEHOLD_NODE=1", "set variable local A=1 --if-generation 1"))
	})
}

func TestVariableValuesAreVerbatim(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.file("node.json", `{"labels": {"site": "berlin"}}`)
		s.ok("configure", "node", "local", "-f", "node.json")
		for _, value := range []string{"a: b # c", " \"'\\\n\tü\n", "~", "1e3", strings.Repeat("long  ", 50)} {
			s.ok("set", "variable", "local", "NULL="+value)
			has(t, s.ok("get", "variable", "local/NULL", "-o", "jsonpath=<{.spec.value}>"), "<"+value+">")
		}
	})
}

func TestConcurrentVariableEditsAreAllKept(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		var wg sync.WaitGroup
		var names []string
		for i := range 6 {
			wg.Go(func() {
				var j job
				if s.execute(t.Context(), &j.out, &j.err, []string{"set", "variable", "far", fmt.Sprintf("V%d=x", i)}) != 0 {
					t.Error(j.err.String())
				}
			})
			names = append(names, fmt.Sprintf("variable/far/V%d", i))
		}
		wg.Wait()
		want(t, s.ok("get", "variables", "-o", "name"), names...)
	})
}
