package cli

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/fleet"
	"freehold.dev/freehold/internal/kernel/store"
)

// valueFleet simulates nodes whose streams fail if they start with the value "bad".
type valueFleet struct {
	*shell
	nodes []*valueNode
}

type valueNode struct {
	*testAgent
	held    heldValues
	offline bool
	// started holds the values with which a stream last started.
	started string
}

func (n *valueNode) stored() string {
	return n.held["A"].Value + n.held["B"].Value + n.held["db"].Value
}

// withValueFleet starts with the nodes a, b and c, and with A=1.
func withValueFleet(t *testing.T, test func(*valueFleet)) {
	inVirtualTime(t, func(_ *testing.T, s *shell) {
		f := &valueFleet{shell: s}
		for name, text := range map[string]string{"A": "${A}", "A2": "${A}2", "B": "${B}", "db": `${A}" + secret("db") + "`} {
			s.file(name+".yaml", `{input: {generate: {mapping: 'root = "`+text+`"'}}, output: {drop: {}}}`)
		}
		for _, name := range []string{"a", "b", "c"} {
			f.join(name)
		}
		f.do("set variable -l site A=1")
		test(f)
	})
}

func (f *valueFleet) join(name string) {
	f.nodes = append(f.nodes, &valueNode{testAgent: f.enroll(name), held: heldValues{}})
}

// do runs commands, and lets the fleet settle.
func (f *valueFleet) do(commands ...string) {
	f.t.Helper()
	for _, command := range commands {
		f.ok(strings.Fields(command)...)
	}
	for quiet := 0; quiet < 7; quiet++ {
		<-time.After(4 * time.Second)
		for _, n := range f.nodes {
			if !n.offline && n.work() {
				quiet = 0
			}
		}
	}
}

// work reports whether the node had anything to do.
func (n *valueNode) work() bool {
	n.send(agentv1.Report{})
	poll, err := n.Commands(n.t.Context(), time.Millisecond)
	must(n.t, err)
	if poll.ValuesDue {
		n.held.sync(n.testAgent)
	}
	for _, c := range poll.Commands {
		n.commands[c.StreamID] = c
		n.started = ""
		if c.State == hubv1.StateRunning {
			n.started = n.stored()
		}
		if strings.Contains(n.started, "bad") {
			n.fail(c.StreamID)
		} else {
			n.converge(c.StreamID)
		}
	}
	return poll.ValuesDue || len(poll.Commands) > 0
}

// expect checks STORED/STARTED of each node, and the table of variables.
func (f *valueFleet) expect(values string, status ...string) {
	f.t.Helper()
	var got []string
	for _, n := range f.nodes {
		got = append(got, n.stored()+"/"+n.started)
	}
	table := f.ok("get", "fleet-variables", "-o", "wide")
	if strings.Join(got, " ") != values {
		f.t.Fatalf("the nodes have %v, want %s\n%s%s", got, values, table, f.ok("get", "rollouts", "-o", "wide"))
	}
	has(f.t, table, status...)
}

// halt leaves a rotation halted at node a. Node b is next, and c has no stream.
func (f *valueFleet) halt() {
	f.t.Helper()
	f.do("run stream a/s -f A.yaml", "run stream b/s -f A.yaml")
	f.do("set variable -l site A=bad --restart")
	f.expect("bad/bad 1/1 1/", "RestartHalted", "1/3")
}

func (f *valueFleet) rollOut(name, selector string) {
	f.t.Helper()
	f.do("rollout start "+name+" -f A.yaml -l "+selector, "patch rollout "+name+` -p {"spec":{"soakSeconds":1}}`)
}

// holds returns the stored earlier values.
func (f *valueFleet) holds() string {
	var text strings.Builder
	must(f.t, f.server.Store.View(f.t.Context(), func(r store.Reader) error {
		blobs, err := r.Blobs("hub/hold/")
		for _, blob := range blobs {
			data, err := r.Blob(blob.Name)
			must(f.t, err)
			text.Write(data)
		}
		return err
	}))
	return text.String()
}

func TestHoldOutlastsHalt(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.halt()
		f.join("d")
		f.do("restart stream b/s", "run stream d/s -f A.yaml", "set variable -l site A=bad")
		f.expect("bad/bad 1/1 1/ 1/1")
		has(f.t, f.ok("describe", "fleet-variable", "a-site"), "keeps the version of a-site from")
		f.do("set variable -l site A=bad2 --restart")
		f.expect("bad2/bad2 1/1 1/ 1/1")
		f.do("set variable -l site A=2 --restart", "run stream c/s -f A.yaml")
		f.expect("2/2 2/2 2/2 2/2", "Delivered")
	})
}

func TestHoldEnds(t *testing.T) {
	for command, values := range map[string]string{
		"set variable -l site A=bad --restart --immediate":              "bad/bad bad/1 bad/",
		"set variable -l site A=2":                                      "2/bad 2/1 2/",
		"unset variable -l site A":                                      "/bad /1 /",
		"label node b site-":                                            "bad/bad /1 1/",
		`patch fleet-variable a-site -p {"spec":{"selector":"site=c"}}`: "/bad /1 1/",
	} {
		t.Run(command, func(t *testing.T) {
			withValueFleet(t, func(f *valueFleet) {
				f.halt()
				f.do(command)
				f.expect(values)
			})
		})
	}
}

func TestHoldOfNewObject(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.do("run stream a/s -f A.yaml")
		f.do("set variable --all-nodes --priority 1 A=bad --restart")
		f.expect("bad/bad 1/ 1/", "halted, because stream a/s")
	})
}

func TestHoldSkipsFirstSecret(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.file("value", "bad")
		f.do("run stream a/s -f db.yaml")
		f.do("set secret db -l site -f value --restart")
		f.expect("1bad/1bad 1bad/ 1bad/")
	})
}

func TestHoldAfterRestore(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.halt()
		must(f.t, f.server.Store.Update(f.t.Context(), fleet.MarkRestored))
		f.nodes[1].offline = true
		f.join("d")
		f.do()
		f.expect("bad/bad 1/1 1/ /", "Unverified")
		f.nodes[1].offline = false
		f.do()
		f.expect("bad/bad 1/1 1/ 1/", "RestartHalted")
	})
}

func TestHoldDoesNotAwaitOfflineNode(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.halt()
		f.nodes[1].offline = true
		f.do("set variable -l site A=2 --restart")
		f.do()
		f.expect("2/2 1/1 2/")
		f.nodes[1].offline = false
		f.do()
		f.expect("2/2 2/2 2/", "Delivered")
	})
}

func TestHoldFollowsRollout(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.rollOut("s", "site")
		f.do("set variable -l site A=bad --restart")
		f.expect("bad/bad 1/1 1/1", "RestartHalted")
		has(f.t, f.transcript("rollout restart s"), "new value of a-site")
		f.join("d")
		f.do()
		f.expect("bad/bad 1/1 1/1 1/1", "RestartHalted")
		f.do("rollout start s -f A2.yaml")
		f.expect("bad/bad 1/1 1/1 1/1", "RestartHalted")
		f.ok("set", "variable", "-l", "site", "A=2", "--restart")
		f.join("e")
		f.do()
		f.expect("2/2 2/2 2/2 2/2 2/2", "Delivered")
	})
}

func TestHoldDoesNotDelayOtherRestarts(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.rollOut("r", "site=a")
		f.rollOut("s", "site!=a")
		f.do("set variable -l site A=bad --restart")
		f.nodes[1].started, f.nodes[2].started = "", ""
		f.do("rollout restart s")
		f.expect("bad/bad 1/1 1/1", "RestartHalted")
	})
}

func TestHoldOutlastsItsOnlyStream(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.do("run stream a/s -f A.yaml")
		f.do("set variable -l site A=bad --restart")
		f.do("stop stream a/s", "run stream b/s -f A.yaml")
		f.expect("bad/ 1/1 1/", "stopped or moved")
	})
}

func TestHoldOfTwoValues(t *testing.T) {
	for _, order := range []string{"A=bad B=y", "B=y A=bad"} {
		for values, remedy := range map[string][]string{
			"2y/2y 2y/2y 2y/": {"set variable -l site A=2 --restart"},
			"3y/3y 3y/3y 3y/": {"set variable -l site A=3", "restart stream a/s"},
			"y/y y/y y/":      {"unset variable -l site A", "restart stream a/s"},
		} {
			t.Run(order+", "+remedy[0], func(t *testing.T) {
				withValueFleet(t, func(f *valueFleet) {
					f.do("set variable -l site B=x", "run stream a/s -f A.yaml", "run stream b/s -f B.yaml")
					f.do(fmt.Sprintf("set variable -l site %s --restart", order))
					f.expect("bady/bady 1x/1x 1x/")
					if table := f.ok("get", "fleet-variables"); strings.Count(table, "RestartHalted") != 2 {
						f.t.Errorf("want both values halted:\n%s", table)
					}
					f.do(remedy...)
					f.expect(values, "Delivered")
				})
			})
		}
	}
}

func TestHoldJoinsValuesOfOneStream(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.file("old", "hunter")
		f.file("new", "gatherer")
		f.do("set secret db -l site -f old", "run stream a/s -f db.yaml", "run stream b/s -f db.yaml")
		f.do("set variable -l site A=bad --restart")
		f.join("d")
		f.do("set secret db -f new --restart")
		f.expect("badgatherer/badgatherer 1hunter/1hunter 1hunter/ 1hunter/")
		holds := f.holds()
		if holds == "" || strings.Contains(holds, "hunter") || strings.Contains(holds, base64.StdEncoding.EncodeToString([]byte("hunter"))) {
			f.t.Errorf("want an encrypted earlier secret, got %q", holds)
		}
		f.do("set variable -l site A=2 --restart")
		f.expect("2gatherer/2gatherer 2gatherer/2gatherer 2gatherer/ 2gatherer/")
		if holds := f.holds(); holds != "" {
			f.t.Errorf("earlier values remain: %s", holds)
		}
	})
}

func TestHoldOutlastsFailedStream(t *testing.T) {
	streams := func(f *valueFleet) { f.do("run stream a/s -f A.yaml", "run stream b/s -f A.yaml") }
	rollout := func(f *valueFleet) { f.rollOut("s", "site!=c") }
	for name, tc := range map[string]struct {
		start                      func(*valueFleet)
		command, halted, corrected string
	}{
		"stopped":            {streams, "stop stream a/s", "bad/ 1/1 1/", "2/ 2/2 2/"},
		"stopped in rollout": {rollout, "stop stream a/s", "bad/ 1/1 1/", "2/ 2/2 2/"},
		"rollout canceled":   {rollout, "rollout cancel s", "bad/bad 1/1 1/", "2/2 2/2 2/"},
	} {
		t.Run(name, func(t *testing.T) {
			withValueFleet(t, func(f *valueFleet) {
				tc.start(f)
				f.do("set variable -l site A=bad --restart")
				f.expect("bad/bad 1/1 1/")
				f.do(tc.command)
				f.do()
				f.expect(tc.halted, "RestartHalted")
				f.do("set variable -l site A=2 --restart")
				f.do()
				f.expect(tc.corrected, "Delivered")
			})
		})
	}
}

func TestHoldOutlastsFailedNode(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.rollOut("s", "site")
		f.do("set variable -l site A=bad --restart")
		f.nodes[0].offline = true
		for range 4 {
			f.do()
		}
		f.expect("bad/bad 1/1 1/1", "RestartHalted")
	})
}

func TestHoldAwaitsProofOfEachValue(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.do("set variable -l site B=x", "run stream a/s -f A.yaml", "run stream b/s -f B.yaml")
		f.nodes[1].offline = true
		f.do("set variable -l site A=2 B=y --restart")
		f.do()
		f.expect("2y/2y 1x/1x 1x/", "to come online")
		f.nodes[1].offline = false
		f.do()
		f.expect("2y/2y 2y/2y 2y/", "Delivered")
	})
}

func TestHoldEndsForLateNodeOfPassedRollout(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.rollOut("r", "site!=c")
		f.rollOut("s", "site=c")
		f.nodes[1].offline = true
		f.do("rollout pause s")
		f.do()
		f.do("set variable -l site A=2 --restart")
		f.do()
		f.nodes[1].offline = false
		f.do()
		f.do("rollout resume s")
		f.expect("2/2 2/2 2/2", "Delivered")
	})
}

func TestRotationStaysHaltedAfterBriefStop(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.rollOut("r", "site")
		f.do("set variable -l site A=bad --restart")
		f.ok("stop", "stream", "a/r")
		<-time.After(500 * time.Millisecond) // less than the interval at which the rotation looks
		f.do("start stream a/r")
		f.expect("bad/bad 1/1 1/1", "RestartHalted")
	})
}

func TestNewlySelectedNodeGetsSecretAtOnce(t *testing.T) {
	withValueFleet(t, func(f *valueFleet) {
		f.file("secret.yaml", `{kind: Secret, metadata: {name: db}, spec: {selector: site=a, value: x}}`)
		f.do("apply -f secret.yaml", "run stream a/s -f db.yaml")
		f.do(`patch secret db -p {"spec":{"selector":"site","value":"bad","restarts":1}}`)
		f.expect("1bad/1bad 1bad/ 1bad/")
	})
}
