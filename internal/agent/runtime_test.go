package agent

import (
	"testing"
	"testing/synctest"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// flushReport must not wait for another report if the one in flight covered everything.
func TestFlushReportWithReportInFlight(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		core := newSimulator(t, openTestStore(t)).core
		c := Config{Network: Network{Request: time.Hour}}
		a := &agent{config: &c, core: core, report: make(chan struct{}, 1), reported: make(chan struct{})}
		inFlight := core.Report(true, nil)
		a.noteReport(inFlight.ReportSeq, false)
		done := make(chan struct{})
		go func() { defer close(done); a.flushReport(t.Context()) }()
		<-a.report // flushReport is now waiting
		core.Reported(inFlight, agentv1.ReportResponse{AcceptedSeq: inFlight.ReportSeq})
		a.noteReport(inFlight.ReportSeq, true)
		synctest.Wait()
		select {
		case <-done:
		default:
			t.Error("flushReport is still waiting")
		}
	})
}
