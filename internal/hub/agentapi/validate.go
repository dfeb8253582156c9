package agentapi

import (
	"crypto/ed25519"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
)

// Limits on agent input. Long messages and long lists of conditions or components are truncated;
// other violations are rejected.
const (
	maxBootID     = 128
	maxStreams    = 5000
	maxActions    = 64
	maxLabelText  = 253
	maxCapability = 64
	maxVersion    = 64
	maxMessage    = 2 << 10
	maxAttemptID  = 128
	maxConditions = 8
	// maxComponents is per stream. maxComponentError is the length of a component's last error.
	maxComponents     = 128
	maxComponentError = 512
	// maxNumber is the largest integer that JSON represents exactly. It also keeps a reported
	// generation from overflowing when incremented.
	maxNumber = 1<<53 - 1
)

// fieldErrors collects up to maxFieldErrors validation errors.
type fieldErrors []rest.Cause

const maxFieldErrors = 20

func (f *fieldErrors) add(field, format string, args ...any) {
	if len(*f) < maxFieldErrors {
		*f = append(*f, rest.Cause{Field: field, Message: fmt.Sprintf(format, args...)})
	}
}

func (f *fieldErrors) check(field string, err error) {
	if err != nil {
		f.add(field, "%s", err.Error())
	}
}

func (f fieldErrors) err() error { return problem.Invalid(f...) }

func (f *fieldErrors) boot(id string, seq int64) {
	if !validName(id, maxBootID) {
		f.add("boot_id", "must be 1 to %d printable ASCII characters", maxBootID)
	}
	if seq < 1 || seq > maxNumber {
		f.add("boot_seq", "must be 1 to %d", int64(maxNumber))
	}
}

func (f *fieldErrors) agent(version string, capabilities []string) {
	if len(version) > maxVersion || !printable(version) {
		f.add("agent_version", "must be at most %d printable ASCII characters", maxVersion)
	}
	if len(capabilities) > maxCapability {
		f.add("capabilities", "must have at most %d items", maxCapability)
	}
	for i, c := range capabilities {
		if !validName(c, maxLabelText) {
			f.add(fmt.Sprintf("capabilities[%d]", i), "must be 1 to %d printable ASCII characters", maxLabelText)
		}
	}
}

// validName reports whether s consists of 1 to limit printable ASCII characters.
func validName(s string, limit int) bool { return s != "" && len(s) <= limit && printable(s) }

func printable(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' })
}

func validateEnrollment(in *agentv1.EnrollRequest) error {
	var f fieldErrors
	f.check("node_id", hubv1.ValidateID(in.NodeID))
	f.boot(in.BootID, in.BootSeq)
	f.agent(in.AgentVersion, in.Capabilities)
	if key, err := base64.StdEncoding.Strict().DecodeString(in.PublicKey); err != nil || len(key) != ed25519.PublicKeySize {
		f.add("public_key", "must be a base64-encoded Ed25519 key of %d bytes", ed25519.PublicKeySize)
	} else if (joins(in) || in.Signature != "") && !signedBy(key, in) {
		f.add("signature", "must be the signature of the join statement by public_key")
	}
	if len(in.Labels) > hub.MaxNodeLabels {
		f.add("labels", "must have at most %d items", hub.MaxNodeLabels)
	}
	for k, v := range in.Labels {
		if !validName(k, maxLabelText) || len(v) > maxLabelText || !utf8.ValidString(v) {
			f.add("labels", "keys must be 1 to %d printable ASCII characters, and values at most %d bytes", maxLabelText, maxLabelText)
			break
		}
	}
	return f.err()
}

func validateSession(in *agentv1.SessionRequest) error {
	var f fieldErrors
	f.check("node_id", hubv1.ValidateID(in.NodeID))
	f.boot(in.BootID, in.BootSeq)
	f.agent(in.AgentVersion, in.Capabilities)
	return f.err()
}

// validateReport validates a report and truncates its text in place.
func validateReport(in *agentv1.Report) error {
	var f fieldErrors
	f.boot(in.BootID, in.BootSeq)
	if in.ReportSeq < 1 || in.ReportSeq > maxNumber {
		f.add("report_seq", "must be 1 to %d", int64(maxNumber))
	}
	if len(in.Streams) > maxStreams {
		f.add("streams", "must have at most %d items", maxStreams)
		return f.err()
	}
	if len(in.Attempts) > maxStreams {
		f.add("attempts", "must have at most %d items", maxStreams)
		return f.err()
	}
	seen := make(map[string]struct{}, len(in.Streams))
	for i := range in.Streams {
		s := &in.Streams[i]
		if _, duplicate := seen[s.StreamID]; duplicate {
			f.add(fmt.Sprintf("streams[%d].stream_id", i), "%q is listed twice", s.StreamID)
		}
		seen[s.StreamID] = struct{}{}
		f.stream(i, s)
	}
	for i := range in.Attempts {
		f.attempt(i, &in.Attempts[i])
	}
	return f.err()
}

func (f *fieldErrors) stream(i int, s *agentv1.StreamReport) {
	field := func(name string) string { return fmt.Sprintf("streams[%d].%s", i, name) }
	f.check(field("stream_id"), hub.ValidateResource(s.StreamID))
	if !s.State.ValidObserved() {
		f.add(field("state"), "%q is not a valid state", s.State)
	}
	if s.Generation < 0 || s.Generation > maxNumber {
		f.add(field("generation"), "must be 0 to %d", int64(maxNumber))
	}
	if s.Target != (hubv1.StreamTarget{}) && !s.Target.State.ValidDesired() {
		f.add(field("target.state"), "must be running, stopped or absent")
	}
	for _, id := range []struct{ field, value string }{
		{"config_version", s.ConfigVersion},
		{"config_digest", s.ConfigDigest},
		{"target.config_version", s.Target.ConfigVersion},
		{"target.config_digest", s.Target.ConfigDigest},
		{"healthy_config_version", s.HealthyConfigVersion},
	} {
		if len(id.value) > maxLabelText || !printable(id.value) {
			f.add(field(id.field), "must be at most %d printable ASCII characters", maxLabelText)
		}
	}
	s.Conditions = s.Conditions[:min(len(s.Conditions), maxConditions)]
	for j := range s.Conditions {
		c := &s.Conditions[j]
		if !validName(c.Type, maxLabelText) {
			f.add(field(fmt.Sprintf("conditions[%d].type", j)), "must be 1 to %d printable ASCII characters", maxLabelText)
		}
		c.Message = truncate(c.Message, maxMessage)
	}
	f.actions(field("completed_actions"), s.CompletedActions)
	f.actions(field("interrupted_actions"), s.InterruptedActions)
	f.failure(field("error"), s.Error)
	f.backlog(field("backlog"), s.Backlog)
	if s.Metrics != nil {
		f.metrics(field("metrics"), s.Metrics)
	}
}

func (f *fieldErrors) metrics(field string, m *hubv1.Metrics) {
	lowestCount := min(m.InputMessages, m.OutputMessages, m.Errors, m.Restarts, m.MemoryBytes)
	if lowestCount < 0 || min(m.UptimeSeconds, m.CPUSeconds) < 0 || m.LagMessages < -1 {
		f.add(field, "must not be negative")
	}
	f.backlog(field+".backlog", m.Backlog)
	if m.Flow != nil {
		f.flow(field+".flow", m.Flow)
	}
	for i := range m.Components {
		c := &m.Components[i]
		if c.Messages < 0 || c.Errors < 0 {
			f.add(fmt.Sprintf("%s.components[%d]", field, i), "must not be negative")
		}
		for _, name := range []*string{&c.Path, &c.Label, &c.Kind, &c.Type} {
			*name = truncate(*name, maxLabelText)
		}
		c.LastError = truncate(c.LastError, maxComponentError)
	}
	m.Components = limitComponents(m.Components)
	if m.Custom.DroppedUpdates < 0 || m.Custom.OmittedSeries < 0 {
		f.add(field+".custom", "must not be negative")
	}
}

func (f *fieldErrors) flow(field string, flow *hubv1.Flow) {
	f.counts(field, flow.Received, flow.Delivered, flow.Filtered, flow.Failed)
	// These are differences, for example of a clock that can step back, which must not cost a node its report.
	flow.InFlight = max(flow.InFlight, 0)
	flow.OldestSeconds = max(flow.OldestSeconds, 0)
}

func (f *fieldErrors) backlog(field string, b hubv1.Backlog) {
	f.counts(field, b.Buffer.Messages, b.Buffer.Bytes, b.DeadLetters.Messages, b.DeadLetters.Bytes)
	if min(b.Buffer.LimitBytes, b.DeadLetters.LimitBytes) < 0 {
		f.add(field, "limits must not be negative")
	}
}

func (f *fieldErrors) counts(field string, counts ...int64) {
	if slices.Min(counts) < 0 || slices.Max(counts) > maxNumber {
		f.add(field, "counts must be 0 to %d", int64(maxNumber))
	}
}

// limitComponents returns up to maxComponents components with distinct paths, sorted by path. It
// drops healthy processors first.
func limitComponents(all []hubv1.ComponentHealth) []hubv1.ComponentHealth {
	byPath := func(a, b hubv1.ComponentHealth) int { return strings.Compare(a.Path, b.Path) }
	slices.SortStableFunc(all, byPath)
	all = slices.CompactFunc(all, func(a, b hubv1.ComponentHealth) bool { return a.Path == b.Path })
	if len(all) <= maxComponents {
		return all
	}
	rank := func(c *hubv1.ComponentHealth) int {
		switch {
		case !c.Healthy:
			return 0
		case c.Kind != "processor":
			return 1
		}
		return 2
	}
	slices.SortStableFunc(all, func(a, b hubv1.ComponentHealth) int { return rank(&a) - rank(&b) })
	return slices.SortedFunc(slices.Values(all[:maxComponents]), byPath)
}

func (f *fieldErrors) actions(field string, ids []string) {
	if len(ids) > maxActions {
		f.add(field, "must have at most %d items", maxActions)
		return
	}
	for i, id := range ids {
		f.check(fmt.Sprintf("%s[%d]", field, i), hubv1.ValidateID(id))
	}
}

func (f *fieldErrors) failure(field string, failure *hubv1.Failure) {
	if failure == nil {
		return
	}
	switch failure.Class {
	case hubv1.ClassNodeUnavailable, hubv1.ClassTimeout, hubv1.ClassTransient, hubv1.ClassCapacity,
		hubv1.ClassPermanent, hubv1.ClassIncompatible, hubv1.ClassConfigRejected:
	default:
		f.add(field+".class", "%q is not a failure class that a node may report", failure.Class)
	}
	if !validName(failure.Code, maxLabelText) {
		f.add(field+".code", "must be 1 to %d printable ASCII characters", maxLabelText)
	}
	failure.Message = truncate(failure.Message, maxMessage)
}

func (f *fieldErrors) attempt(i int, a *agentv1.AttemptReport) {
	field := func(name string) string { return fmt.Sprintf("attempts[%d].%s", i, name) }
	if !validName(a.AttemptID, maxAttemptID) {
		f.add(field("attempt_id"), "must be 1 to %d printable ASCII characters", maxAttemptID)
	}
	switch a.State {
	case hubv1.AttemptAcknowledged, hubv1.AttemptSucceeded:
	case hubv1.AttemptFailed:
		if a.Failure == nil {
			f.add(field("failure"), "is required for a failed attempt")
		}
	default:
		f.add(field("state"), "must be acknowledged, succeeded or failed, not %q", a.State)
	}
	f.failure(field("failure"), a.Failure)
}

// truncate cuts text that exceeds limit bytes and appends an ellipsis. It also drops invalid UTF-8 and
// replaces control characters, other than newlines and tabs, with spaces.
func truncate(text string, limit int) string {
	if len(text) > limit {
		text = text[:limit] + " …"
	}
	// The text may quote a remote server, and is shown on terminals.
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) && r != '\n' && r != '\t' {
			return ' '
		}
		return r
	}, strings.ToValidUTF8(text, ""))
}
