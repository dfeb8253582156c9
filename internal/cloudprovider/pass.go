package cloudprovider

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Pass is one run of a controller for one tenant. It is not safe for concurrent use.
type Pass struct {
	*cluster.Snapshot
	// Store refuses updates once the tenant is being deleted, or an etcd restore has begun since the
	// start of the pass.
	Store store.Store
	// VMs are those that the tenant owns.
	VMs []*atlas.VM

	client  *kubeprobe.Client
	watches []string
	after   time.Duration
	// listedBytes is the size of the lists that the pass has read.
	listedBytes int

	events             []event
	failures, warnings []string
	// earlier and observed hold when the keys of Persists were first seen, up to the last pass and in this one.
	earlier, observed map[string]time.Time
}

func (p *Pass) load(ctx context.Context, db store.Store, tenant string) error {
	return db.View(ctx, func(r store.Reader) (err error) {
		if p.Snapshot, err = cluster.Read(r, tenant); err != nil {
			return err
		}
		p.Store = fencedStore{db, p.Snapshot}
		p.VMs, _, err = atlas.VMs.List(r, p.Owned())
		return err
	})
}

// Labels returns the labels of the objects that belong to the tenant.
func (p *Pass) Labels() map[string]string {
	return map[string]string{atlasv1.LabelOwner: p.Tenant.UID, cloudv1.LabelTenant: p.Tenant.Name}
}

// Owned returns a query for the objects that belong to the tenant.
func (p *Pass) Owned() store.Query {
	return store.Query{Selector: labels.Set{atlasv1.LabelOwner: p.Tenant.UID}.AsSelector()}
}

// VMOf returns the VM of the named Node, or nil if there is not exactly one. Machines report their own
// hostnames, so a tenant can confuse its VMs, but never gets one that it does not own.
func (p *Pass) VMOf(node string) *atlas.VM {
	hostname, _, _ := strings.Cut(node, ".")
	machines := cluster.Filter(p.Machines, func(m *cloud.Machine) bool {
		name := cluster.NodeName(m)
		return name != "" && (name == node || name == hostname)
	})
	if len(machines) != 1 {
		return nil
	}
	address := cloud.HostOf(machines[0])
	return cluster.Find(p.VMs, func(vm *atlas.VM) bool { return !vm.Deleting() && vm.Status.PublicIPv4.String() == address })
}

// ForEach calls f for each item until ctx is done, so that a failure with one does not hold up the others.
// It returns only the first error, because a tenant controls their number and size.
func ForEach[T any](ctx context.Context, items []T, f func(context.Context, T) error) (first error) {
	for _, item := range items {
		if ctx.Err() != nil {
			return cmp.Or(first, ctx.Err())
		}
		if err := f(ctx, item); first == nil {
			first = err
		}
	}
	return first
}

// After requests another pass within d.
func (p *Pass) After(d time.Duration) { p.after = reconcile.Sooner(p.after, d) }

// Persists reports whether every pass for at least d has called it with key. If not, it requests a pass
// for that time. A restart of the server or an etcd restore starts the time again.
func (p *Pass) Persists(key string, d time.Duration) bool {
	p.observed[key] = cmp.Or(p.earlier[key], time.Now())
	left := d - time.Since(p.observed[key])
	if left > 0 {
		p.After(left)
	}
	return left <= 0
}

// Fail reports a fault of the infrastructure that keeps a workload from running. The tenant is not Ready.
func (p *Pass) Fail(format string, args ...any) {
	p.failures = append(p.failures, Sanitize(fmt.Sprintf(format, args...)))
}

// Warn reports something that the operator should know, such as a refused request.
func (p *Pass) Warn(format string, args ...any) {
	p.warnings = append(p.warnings, Sanitize(fmt.Sprintf(format, args...)))
}

func (p *Pass) condition(kind string) meta.Condition {
	reason := cloudv1.ReasonNeedsAttention
	if len(p.failures) > 0 {
		reason = cloudv1.ReasonFailing
	}
	// An order that varied would change the tenant in each pass, and so cause the next.
	slices.Sort(p.failures)
	slices.Sort(p.warnings)
	return cluster.Abnormal(kind, reason, cluster.Summarize(slices.Concat(p.failures, p.warnings)), "AsExpected")
}

// Sanitize makes text that a tenant has influenced fit to store and to print on a terminal.
func Sanitize(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, fmt.Sprintf("%.500s", text))
}

func servable(s *cluster.Snapshot, uid string) bool {
	return s.Tenant.UID == uid && !s.Tenant.Deleting() && s.Restore == nil
}

// fencedStore is described at [Pass.Store].
type fencedStore struct {
	store.Store
	seen *cluster.Snapshot
}

func (s fencedStore) Update(ctx context.Context, f func(store.Tx) error) error {
	return cluster.Update(ctx, s.Store, s.seen.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		if !servable(current, s.seen.Tenant.UID) || current.Bootstrap.RestoreUID != s.seen.Bootstrap.RestoreUID {
			return errSuspended
		}
		return f(tx)
	})
}
