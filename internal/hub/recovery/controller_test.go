package recovery

import (
	"errors"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
)

// A node that was created again after the backup counts generations from the start.
func TestRecreatedNode(t *testing.T) {
	tests := map[string]struct {
		stream string
		// runs is what the node runs at generation 1. If it is nil, the node has no record of the stream.
		runs *config
		// stored, if set, is declared before the node enrolls.
		stored          hubv1.State
		want            meta.DifferenceType
		accept, enforce string
	}{
		"other config":      {orders, &lostStream, "", meta.DifferenceChanged, "running cfg-3", "running cfg-1"},
		"no stream":         {orders, nil, "", meta.DifferenceMissing, "absent cfg-1", "running cfg-1"},
		"removed in backup": {orders, &lostStream, hubv1.StateAbsent, meta.DifferenceUnknown, "running cfg-3", "absent cfg-1"},
		"other node config": {hubv1.NodeConfig, &lostNode, "", meta.DifferenceChanged, "running cfg-4", "running cfg-2"},
		"no node config":    {hubv1.NodeConfig, nil, "", meta.DifferenceMissing, "absent", "running cfg-2"},
	}
	for name, test := range tests {
		for resolution, command := range map[meta.Resolution]string{meta.ResolutionAccept: test.accept, meta.ResolutionEnforce: test.enforce} {
			t.Run(name+"/"+string(resolution), func(t *testing.T) {
				fx := newFixture(t)
				if test.stored != "" {
					fx.declare(test.stream, test.stored, "")
				}
				delete(fx.streams, test.stream)
				if test.runs != nil {
					fx.has(test.stream, 1, hubv1.StateRunning, *test.runs)
				}
				fx.enroll("unknown")
				fx.report()
				fx.report()
				fx.expectCommands()

				fx.resolve(fx.expectDifference(test.stream, test.want), resolution)
				fx.expectDifference(test.stream, "")
				fx.expectCommands(test.stream + " " + command)
			})
		}
	}
}

func TestRecreatedNodeIsSafeUntilItReports(t *testing.T) {
	fx := newFixture(t)
	fx.has(orders, 1, hubv1.StateRunning, lostStream)
	fx.enroll("unknown")
	fx.reconcile()
	fx.expectDifference(orders, "")
	fx.declare(orders, hubv1.StateStopped, "") // as a rollback does on an offline node
	fx.enroll("key-2")
	fx.report()
	fx.expectCommands()
	fx.expectDifference(orders, meta.DifferenceChanged)
}

func TestRecreatedNodeWithSameStreamsResumes(t *testing.T) {
	fx := newFixture(t)
	fx.has(orders, 1, hubv1.StateRunning, oldStream)
	fx.enroll("unknown")
	fx.report()
	fx.expectDifference(orders, "")
	fx.expectDifference(hubv1.NodeConfig, "")
	fx.expectCommands("orders running cfg-1")
}

func TestOrdinaryReenrollmentNeedsNoDecision(t *testing.T) {
	t.Run("a change is pending", func(t *testing.T) {
		fx := newFixture(t)
		fx.declare(orders, hubv1.StateStopped, "")
		fx.enroll(firstKey)
		fx.report()
		fx.expectCommands("orders stopped cfg-1")
	})
	t.Run("the node lost its data", func(t *testing.T) {
		fx := newFixture(t)
		clear(fx.streams)
		fx.enroll("")
		fx.report()
		fx.expectCommands(hubv1.NodeConfig+" running cfg-2", "orders running cfg-1")
	})
}

func TestInvalidConfigIsNotRecovered(t *testing.T) {
	for name, test := range map[string]struct {
		engine        hubv1.Engine
		content, want string
	}{
		"lint error":     {hubv1.EngineProcess, "invalid\x1b[2J", `line 1, column 1: invalid\x1b[2J`},
		"empty":          {hubv1.EngineProcess, "", "content: is required"},
		"too large":      {hubv1.EngineProcess, strings.Repeat("x", hubv1.MaxConfigSize+1), "must not be longer"},
		"unknown engine": {"shell", "true", "engine"},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			fx.has(orders, 3, hubv1.StateRunning, config{"cfg-3", test.engine, test.content})
			fx.report()
			fx.expectFailure(orders, test.want, "freehold enforce stream-edge:orders")

			fx.resolve(fx.expectDifference(orders, meta.DifferenceChanged), meta.ResolutionEnforce)
			fx.expectCommands("orders running cfg-1")
		})
	}
}

func TestAcceptFailsWithoutLinter(t *testing.T) {
	fx := newFixture(t)
	fx.has(orders, 3, hubv1.StateRunning, lostStream)
	fx.report()
	fx.lintErr = errors.New("the linter is busy")
	fx.expectFailure(orders, "the linter is busy", "accept again")

	fx.lintErr = nil
	fx.resolve(fx.expectDifference(orders, meta.DifferenceChanged), meta.ResolutionAccept)
	fx.expectDifference(orders, "")
	fx.expectCommands()
}
