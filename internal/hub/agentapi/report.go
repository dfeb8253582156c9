package agentapi

import (
	"context"
	"net/http"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type reportInput struct{ Body agentv1.Report }
type reportOutput struct{ Body agentv1.ReportResponse }

// maxReportBody allows about 800 bytes for each of maxStreams.
const maxReportBody = 4 << 20

func (s *service) registerReports() {
	rest.Register(s.api, rest.Operation{
		Method: http.MethodPost, Path: Prefix + "/reports", ID: "report", Access: rest.Edit, MaxBody: maxReportBody,
		Summary: "Report observed state and command results", Tags: []string{"Reports"}, Quiet: true,
	}, s.report)
}

// report handles an agent report. Heartbeats are recorded only in memory.
func (s *service) report(ctx context.Context, in *reportInput) (*reportOutput, error) {
	report := &in.Body
	c := sessionOf(ctx)
	if err := validateReport(report); err != nil {
		return nil, err
	}
	if report.BootID != c.BootID || report.BootSeq != c.BootSeq {
		return nil, hub.Invalid("boot_id", "does not match the session")
	}
	if err := s.admit(ctx); err != nil {
		return nil, err
	}
	lock, err := s.Presence.LockReports(ctx, c.Subject, c.NodeUID)
	if err != nil {
		return nil, err
	}
	defer lock.Close()
	out, err := s.applyReport(ctx, lock, report)
	s.metrics.report(out.Changed, err)
	if err != nil {
		return nil, err
	}
	lock.Accept(report)
	if out.Wake {
		s.Presence.Wake(c.Subject)
	}
	return &reportOutput{Body: agentv1.ReportResponse{
		AcceptedSeq: report.ReportSeq, FullRequired: s.Presence.RequestFull(c.Subject, c.NodeUID, out.FullRequired),
	}}, nil
}

func (s *service) applyReport(ctx context.Context, lock *presence.ReportLock, report *agentv1.Report) (out ledger.Outcome, err error) {
	cursor := agentv1.Cursor{BootSeq: report.BootSeq, ReportSeq: report.ReportSeq}
	if !lock.Cursor.Before(cursor) {
		// The report is stale. s.view checks the session first, so that a revoked session gets an
		// authentication error instead of the cursor.
		return out, s.view(ctx, func(_ store.Reader, n *hub.Node) error {
			return &hub.StaleReportError{Cursor: hub.Cursor{Boot: n.Status.Boot, ReportSeq: lock.Cursor.ReportSeq}}
		})
	}
	// Try a read transaction first, because a heartbeat needs no write. After a gap in the sequence,
	// always store the cursor, so that the missing report is rejected even if it arrives after a
	// server restart.
	gap := lock.Cursor.BootSeq == report.BootSeq && report.ReportSeq > lock.Cursor.ReportSeq+1
	if !gap && (len(report.Attempts) == 0 || report.Full) {
		err = s.view(ctx, func(r store.Reader, n *hub.Node) (err error) {
			out, err = s.Ledger.PreviewReport(r, n.Name, report)
			return err
		})
		if err != nil || !out.Changed {
			return out, err
		}
	}
	credential := sessionOf(ctx).Credential
	if err := s.checkBudget(credential); err != nil {
		return out, err
	}
	err = s.update(ctx, func(tx store.Tx, n *hub.Node) (err error) {
		out, err = s.Ledger.Report(tx, n.Name, report)
		return err
	})
	if err == nil {
		s.budget.Charge(credential, out.Size)
	}
	return out, err
}
