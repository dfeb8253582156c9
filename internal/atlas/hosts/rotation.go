package hosts

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// rotatorName names the controller and its only key.
	rotatorName = "region-ca"
	// caWarningPeriod is how long before its expiry the CA needs attention.
	caWarningPeriod = 180 * 24 * time.Hour
	// rotationPatience is how long a rotation may take before it needs attention.
	rotationPatience = time.Hour
)

// Rotator replaces the regional CA. It only moves the stored CA from one phase to the next, once the stored
// statuses of the hosts allow that. The [Syncer] asks each host to catch up, which the host does by renewing
// its certificate. A rotation can stay in any phase for any time without disturbing the region.
type Rotator struct {
	CA     *CA
	Logger *slog.Logger

	wake func()
}

// Add registers the controller. It must be called before Register.
func (r *Rotator) Add(m *reconcile.Manager) error {
	r.wake = func() { m.Wake(rotatorName, rotatorName) }
	err := m.Add(reconcile.Controller{
		Name: rotatorName, Reconciler: reconcile.Func(r.reconcile), Debounce: 200 * time.Millisecond, BackoffMax: pollInterval,
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: atlas.Hosts.Kind.Name}, Keys: func(store.Event) []string { return []string{rotatorName} }},
		},
	})
	if a := r.CA.loaded.Load(); err == nil && a != nil && a.Rotation.InProgress() {
		r.wake() // a region without hosts has no events
	}
	return err
}

func (r *Rotator) reconcile(ctx context.Context, _ string) (reconcile.Result, error) {
	for {
		a, err := r.CA.refresh(ctx)
		if err != nil || !a.Rotation.InProgress() {
			return reconcile.Result{}, err
		}
		var pending []atlasv1.PendingHost
		err = r.CA.store.View(ctx, func(v store.Reader) (err error) {
			pending, err = a.pending(v)
			return err
		})
		if err != nil || len(awaited(pending)) > 0 {
			return reconcile.Result{}, err
		}
		if a, err = r.CA.edit(ctx, advance); err != nil {
			return reconcile.Result{}, err
		}
		r.Logger.InfoContext(ctx, "rotating the regional CA", "phase", a.Rotation.Phase, "skipped_hosts", len(pending))
	}
}

// advance moves a rotation to its next phase, unless it has to wait for a host.
func advance(v store.Reader, a *authorities) error {
	if !a.Rotation.InProgress() {
		return nil
	}
	pending, err := a.pending(v)
	if err != nil || len(awaited(pending)) > 0 {
		return err
	}
	switch a.Rotation.Phase {
	case atlasv1.CATrusting:
		a.Previous = new(a.Pair)
		a.Pair = *a.Next
		a.Next = nil
		a.Rotation.Phase = atlasv1.CAReissuing
	case atlasv1.CAReissuing:
		a.Previous = nil
		a.Rotation.Phase = atlasv1.CARetiring
	default:
		a.Rotation.Phase = atlasv1.CAComplete
		a.Rotation.CompletedAt = time.Now().UTC()
	}
	return nil
}

// begin starts a rotation unless one is in progress, and adds options to it.
func (a *authorities) begin(options atlasv1.CARotationOptions) error {
	if !a.Rotation.InProgress() {
		next, pair, err := generateCA()
		if err != nil {
			return err
		}
		endorsement, err := a.signer.Endorse(next)
		if err != nil {
			return err
		}
		a.Next = &pair
		a.Endorsements += string(endorsement)
		a.Rotation = &atlasv1.CARotation{Phase: atlasv1.CATrusting, StartedAt: time.Now().UTC()}
	}
	a.Rotation.SkipOffline = a.Rotation.SkipOffline || options.SkipOffline
	a.Rotation.InterruptTransfers = a.Rotation.InterruptTransfers || options.InterruptTransfers
	return nil
}

// pending returns the hosts that are behind in the latest rotation.
func (a *authorities) pending(v store.Reader) (pending []atlasv1.PendingHost, _ error) {
	if a.Rotation == nil {
		return nil, nil
	}
	all, _, err := atlas.Hosts.List(v, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list hosts: %w", err)
	}
	newest := pki.Fingerprint(a.bundle[len(a.bundle)-1])
	for _, host := range all {
		joinedLater := !a.Rotation.InProgress() && host.Status.RegisteredAt.After(a.Rotation.CompletedAt)
		if !joinedLater && !hasCompleted(host.Status.Credentials, a.Rotation.Phase, newest) {
			pending = append(pending, describePending(host, a.Rotation))
		}
	}
	return pending, nil
}

// hasCompleted reports whether a host has done what a phase of the rotation to the CA newest requires.
func hasCompleted(c atlasv1.HostCredentials, phase atlasv1.CAPhase, newest string) bool {
	switch phase {
	case atlasv1.CATrusting:
		return slices.Contains(c.Trusted, newest)
	case atlasv1.CAReissuing:
		return c.Issuer == newest
	}
	return c.Issuer == newest && len(c.Trusted) == 1 && c.OldConnections == 0
}

// describePending says why a host is behind. A host that responds is never skipped, because the server
// would then lose contact with it.
func describePending(host *atlas.Host, rotation *atlasv1.CARotation) atlasv1.PendingHost {
	p := atlasv1.PendingHost{Name: host.Name}
	c := host.Status.Credentials
	reason := atlas.ReadyCondition(host.Status.Readiness).Reason
	offline := slices.Contains([]string{reasonJoining, reasonUnreachable, reasonUntrusted}, reason)
	switch {
	case offline && (rotation.SkipOffline || !rotation.InProgress()):
		p.Skipped = true
		p.Message = fmt.Sprintf("it is offline (%s), and may trust the old CA until it reaches the server again", reason)
	case offline:
		p.Message = fmt.Sprintf("it is offline (%s); bring it back, or finish without it with --skip-offline", reason)
	case reason == reasonSyncFailed:
		p.Message = "it does not report its status; see metald's log, or stop metald and use --skip-offline"
	case c.RenewalError != "":
		p.Message = "it cannot renew its certificate: " + c.RenewalError
	case c.OldConnections > 0 && !rotation.InterruptTransfers:
		p.Message = fmt.Sprintf("a migration or a volume move has %d connection(s) to it that began under the old CA; "+
			"wait for that, or end it with --interrupt-transfers", c.OldConnections)
	}
	return p
}

// awaited returns the names of the hosts that are not skipped.
func awaited(pending []atlasv1.PendingHost) (names []string) {
	for _, p := range pending {
		if !p.Skipped {
			names = append(names, p.Name)
		}
	}
	return names
}

// warning returns why the CA needs attention, or "".
func (a *authorities) warning(pending []atlasv1.PendingHost) string {
	expiry := a.signer.X509().NotAfter
	const restart = `run "freehold rotate region-ca --skip-offline --wait"`
	switch {
	case a.isSuperseded():
		return "the hosts have replaced this CA, so the database is older than a rotation; " + restart +
			`, and then "metald join --force" with a new token on each host that is Untrusted`
	case a.Rotation.InProgress() && time.Since(a.Rotation.StartedAt) >= rotationPatience:
		return fmt.Sprintf(`the rotation that began at %s is waiting for %s; see "freehold rotate region-ca --status"`,
			a.Rotation.StartedAt.Format(time.RFC3339), atlas.Abbreviate(awaited(pending), 5))
	case a.Rotation.InProgress():
	case time.Now().After(expiry):
		return fmt.Sprintf("the regional CA expired on %s, so the server cannot reach any host; %s", expiry.Format(time.DateOnly), restart)
	case time.Until(expiry) < caWarningPeriod:
		return fmt.Sprintf(`the regional CA expires on %s; run "freehold rotate region-ca --wait" before then`, expiry.Format(time.DateOnly))
	}
	return ""
}

func (r *Rotator) describe(ctx context.Context, a *authorities) (*regionCAOutput, error) {
	c := a.signer.X509()
	out := atlasv1.RegionCA{Fingerprint: pki.Fingerprint(c), ExpiresAt: c.NotAfter, Rotation: a.Rotation}
	err := r.CA.store.View(ctx, func(v store.Reader) (err error) {
		out.Pending, err = a.pending(v)
		return err
	})
	out.Warning = a.warning(out.Pending)
	return &regionCAOutput{out}, err
}

// Health is the health check of the CA. It reads the store only during a rotation.
func (r *Rotator) Health(ctx context.Context) (string, error) {
	a, err := r.CA.load(ctx)
	if err != nil {
		return "", err
	}
	message := "valid until " + a.signer.X509().NotAfter.Format(time.DateOnly)
	warning := a.warning(nil)
	if a.Rotation.InProgress() {
		out, err := r.describe(ctx, a)
		if err != nil {
			return "", err
		}
		message = fmt.Sprintf("rotating: %s, waiting for %d host(s)", a.Rotation.Phase, len(awaited(out.Body.Pending)))
		warning = out.Body.Warning
	}
	if warning != "" {
		return "", errors.New(warning)
	}
	return message, nil
}

// ExpiryGauge returns the metric of the CA's expiry.
func (r *Rotator) ExpiryGauge() prometheus.Collector {
	opts := prometheus.GaugeOpts{Name: "freehold_region_ca_expiry_timestamp_seconds", Help: "When the regional CA expires, or 0 if it cannot be loaded."}
	return prometheus.NewGaugeFunc(opts, func() float64 {
		if a := r.CA.loaded.Load(); a != nil {
			return float64(a.signer.X509().NotAfter.Unix())
		}
		return 0
	})
}

type (
	rotateInput    struct{ Body atlasv1.CARotationOptions }
	regionCAOutput struct{ Body atlasv1.RegionCA }
)

// Register adds the routes that describe and rotate the CA.
func (r *Rotator) Register(api *rest.API) {
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: atlasv1.RegionCAPath, ID: "get-region-ca", Access: rest.View, Tags: []string{"Hosts"},
		Summary: "Get the regional CA and the progress of its rotation",
	}, func(ctx context.Context, _ *struct{}) (*regionCAOutput, error) {
		a, err := r.CA.refresh(ctx)
		if err != nil {
			return nil, err
		}
		return r.describe(ctx, a)
	})
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: atlasv1.RotateRegionCAPath, ID: "rotate-region-ca", Access: rest.Admin, Tags: []string{"Hosts"},
		Status: http.StatusAccepted, Summary: "Rotate the regional CA",
		Description: "Starts a rotation. If one is in progress, the request only adds its options to that one.",
	}, func(ctx context.Context, in *rotateInput) (*regionCAOutput, error) {
		defer r.wake() // even after an error, because the commit may have succeeded
		a, err := r.CA.edit(ctx, func(_ store.Reader, a *authorities) error { return a.begin(in.Body) })
		if err != nil {
			return nil, err
		}
		return r.describe(ctx, a)
	})
}
