package fleet

import (
	"context"
	"crypto/ed25519"
	"errors"
	"math/rand/v2"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/kernel/retry"
)

// agent runs the protocol loops of a simulated node.
type agent struct {
	*node
	fleet   *Fleet
	client  *agentapi.Client
	key     ed25519.PrivateKey
	request agentv1.SessionRequest
}

// Delays of the real agent.
const (
	retryMin = 2 * time.Second
	retryMax = 30 * time.Second
	pollWait = 30 * time.Second
)

func (a *agent) reportLoop(ctx context.Context) {
	failures := 0
	nextHeartbeat := time.Now().Add(a.jitteredHeartbeat())
	for ctx.Err() == nil {
		due := !time.Now().Before(nextHeartbeat)
		if !due && !a.dirty() {
			a.waitForChange(ctx, nextHeartbeat)
			continue
		}
		if err := a.sendReport(ctx); err != nil {
			pause(ctx, backoff(failures))
			failures++
			continue
		}
		failures = 0
		if due {
			nextHeartbeat = time.Now().Add(a.jitteredHeartbeat())
		}
	}
}

func (a *agent) jitteredHeartbeat() time.Duration {
	return time.Duration(float64(a.fleet.heartbeat.Load()) * (0.9 + 0.2*rand.Float64()))
}

func (a *agent) waitForChange(ctx context.Context, nextHeartbeat time.Time) {
	select {
	case <-a.wake:
	case <-time.After(time.Until(nextHeartbeat)):
	case <-ctx.Done():
	}
}

func (a *agent) sendReport(ctx context.Context) error {
	r := a.report()
	resp, err := a.client.Report(ctx, r)
	var apiErr *agentapi.Error
	switch {
	case err == nil:
		a.reportAccepted(&r, resp.FullRequired)
	case agentapi.HasCode(err, agentv1.CodeStaleReport) && errors.As(err, &apiErr):
		a.reportFailed(&r, apiErr.Cursor().ReportSeq, false)
		return nil // retry with the higher sequence number
	default:
		a.reportFailed(&r, 0, agentapi.HasCode(err, agentv1.CodeFullReportRequired))
		a.renew(ctx, err)
	}
	return err
}

// renew renews the session if err calls for it, and records unexpected rejections.
func (a *agent) renew(ctx context.Context, err error) {
	if agentapi.HasCode(err, agentv1.CodeSessionExpired, hubv1.CodeUnauthorized) {
		_, err = a.client.Session(ctx, a.request, a.key)
	}
	var apiErr *agentapi.Error
	if errors.As(err, &apiErr) && apiErr.Status < 500 && !agentapi.HasCode(err, agentv1.CodeFullReportRequired) {
		a.fleet.fault("%s: request rejected: %s: %s", a.request.NodeID, apiErr.Code, apiErr.Message)
	}
}

func (a *agent) pollLoop(ctx context.Context) {
	failures := 0
	for ctx.Err() == nil {
		polls := a.fleet.pollContext(ctx)
		if polls == nil {
			return
		}
		got, err := a.client.Commands(polls, pollWait)
		switch {
		case err == nil:
			failures = 0
			a.handleCommands(ctx, got)
		case polls.Err() != nil: // The fleet was paused or stopped, which is not a failure.
		default:
			a.renew(ctx, err)
			pause(ctx, backoff(failures))
			failures++
		}
	}
}

// handleCommands accepts commands and waits until they have been reported.
func (a *agent) handleCommands(ctx context.Context, got *agentv1.Commands) {
	reported := a.nextReport()
	hasResults := a.accept(got.Commands)
	if got.FullRequired {
		a.requireFull()
	}
	if !hasResults && !got.FullRequired {
		return
	}
	select {
	case <-reported:
	case <-ctx.Done():
	}
}

// backoff returns an exponential delay with full jitter.
func backoff(failures int) time.Duration {
	return rand.N(retry.Delay(failures+1, retryMin, retryMax))
}

func pause(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
