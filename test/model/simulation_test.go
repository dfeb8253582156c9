// Package model tests the Hub and its agents by deterministic simulation. The store, HTTP handlers,
// controllers and agent core are real. The network, clocks, crashes and engines are simulated.
// Everything is driven from one goroutine, so a seed reproduces a run.
package model

import (
	"context"
	"fmt"
	"strconv"
	"time"
)

// tester is implemented by testing.T and rapid.T.
type tester interface {
	Helper()
	Fatalf(format string, args ...any)
	Logf(format string, args ...any)
}

var ctx = context.Background()

var epoch = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// simulation is a hub, its nodes, an operator and the network between them.
type simulation struct {
	t   tester
	dir string
	// elapsed is the true time since the epoch. Clocks are relative to it.
	elapsed time.Duration
	ids     int

	hub      *hubProcess
	nodes    []*node
	network  network
	operator *operator
	oracle   *oracle
	// tally counts the states reached, to show coverage.
	tally map[string]int
}

// newSimulation creates a hub with the given number of enrolled nodes.
func newSimulation(t tester, dir string, nodes int) *simulation {
	sim := &simulation{t: t, dir: dir, tally: map[string]int{}}
	sim.oracle = newOracle()
	sim.hub = newHub(sim)
	sim.operator = newOperator(sim)
	sim.operator.publishAll()
	for i := range nodes {
		sim.nodes = append(sim.nodes, newNode(sim, "node-"+string(rune('a'+i))))
	}
	return sim
}

func (sim *simulation) close() {
	sim.hub.close()
	for _, n := range sim.nodes {
		n.close()
	}
}

// logf adds a line to the history, which is printed when the run fails.
func (sim *simulation) logf(format string, args ...any) {
	sim.t.Logf("%9s  %s", sim.elapsed.Round(time.Millisecond), fmt.Sprintf(format, args...))
}

func (sim *simulation) id(prefix string) string {
	sim.ids++
	return prefix + strconv.Itoa(sim.ids)
}

func (sim *simulation) advance(d time.Duration) { sim.elapsed += d }

// monotonic returns the simulated time, unaffected by clock jumps.
func (sim *simulation) monotonic() time.Time { return epoch.Add(sim.elapsed) }
