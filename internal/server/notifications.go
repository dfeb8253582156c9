package server

import (
	"cmp"
	"context"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/summary"
	"freehold.dev/freehold/internal/notify"
	"freehold.dev/freehold/internal/notify/delivery"
	"freehold.dev/freehold/internal/system"
)

func (s *Server) notifierConfig() notify.Config {
	host, _ := os.Hostname()
	config := notify.Config{Store: s.Store, Sealer: s.rootKey, Logger: s.Logger, Send: s.config.Hooks.Notify, Origin: cmp.Or(host, "a server")}
	if config.Send == nil {
		config.Send = delivery.Send
	}
	return config
}

// serveNotifications adds the notifier for objects, and for the components in s.health.
func (s *Server) serveNotifications(api *rest.API, resources resource.Registry, summaries summary.Service) {
	kinds := map[string]*resource.Info{}
	for _, kind := range resources {
		kinds[kind.Describe().Kind] = kind.Describe()
	}
	components := componentObserver{health: s.health, prefix: "server/", startedAt: time.Now()}
	config := s.notifierConfig()
	config.Elected = s.replica != nil
	config.Observe = func(ctx context.Context, tracked []string) ([]notify.Finding, error) {
		items, err := summaries.Attention(ctx, tracked)
		findings := append(components.observe(), components.finding("notifications", err))
		for _, item := range items {
			findings = append(findings, objectFinding(&item, kinds[item.Kind]))
		}
		return findings, err
	}
	notifier := notify.New(config)
	notifier.Register(api)
	s.workers = append(s.workers, notifier.Run)
}

// notifyOfReplica adds the notifier for the components that every replica has. The leader cannot speak for
// them: its own disk says nothing about that of another replica, and without the database there is no leader.
func (s *Server) notifyOfReplica() {
	components := componentObserver{health: s.health, prefix: "replica/" + s.replica.name + "/", startedAt: time.Now()}
	config := s.notifierConfig()
	config.Replica = s.replica.name
	config.Observe = func(context.Context, []string) ([]notify.Finding, error) { return components.observe(), nil }
	s.workers = append(s.workers, notify.New(config).Run)
}

// warmUp is how long after a start the checks in slowChecks may pass only because they have yet to see a failure again.
const warmUp = 10 * time.Minute

var slowChecks = []string{"controllers", "backups"}

// componentObserver converts the results of health checks to findings.
type componentObserver struct {
	health    *system.Health
	prefix    string
	startedAt time.Time
}

func (o componentObserver) observe() (findings []notify.Finding) {
	for _, c := range o.health.Latest() {
		f := o.finding(c.Name, nil)
		warmingUp := slices.Contains(slowChecks, c.Name) && time.Since(o.startedAt) < warmUp
		switch {
		case c.Status == "failing":
			f.Health = meta.HealthFailing
			f.Message = c.Message
			f.Since = c.Since
		case c.Status == "" || warmingUp:
			f.Health = meta.HealthProgressing
		}
		findings = append(findings, f)
	}
	return findings
}

// finding returns that of a component, which is healthy if err is nil.
func (o componentObserver) finding(name string, err error) notify.Finding {
	f := notify.Finding{
		ID: o.prefix + name, Name: o.prefix + name, Health: meta.HealthHealthy, Advice: "See 'freehold status' and the server's log.",
		Serves: []string{name},
	}
	switch name {
	case "disk", "certificate", "replicas", "root-key":
	case "region-ca":
		f.Needs = []string{"store"}
	default:
		f.Needs = []string{"disk", "store"}
	}
	if err != nil {
		f.Health = meta.HealthFailing
		f.Message = err.Error()
	}
	return f
}

// objectFinding converts a summary. kind is nil for nodes and streams.
func objectFinding(item *summary.Item, kind *resource.Info) notify.Finding {
	name := path.Join(strings.ToLower(item.Kind), item.Parent, item.Name)
	switch {
	case kind == nil:
	case kind.Nested() || kind.DisplayName != "":
		name = path.Join(kind.Singular, item.Parent, cmp.Or(item.Title, item.Name))
	default:
		name = path.Join(kind.Singular, item.Name)
	}
	f := notify.Finding{
		ID: item.ID, Name: name, Health: item.Health, Message: cmp.Or(item.Message, item.Reason), Since: item.Since,
		Advice: strings.TrimSpace(item.Advice + " See 'freehold describe " + name + "'."),
	}
	// A warning that someone lives with, such as a pause, must not hide a later one, such as an expiry.
	reasons := []string{item.Reason}
	for _, c := range item.OtherWarnings {
		reasons = append(reasons, c.Reason)
		f.OtherCauses = append(f.OtherCauses, cmp.Or(c.Message, c.Reason))
	}
	slices.Sort(reasons)
	f.Reason = strings.Join(slices.Compact(reasons), ",")
	f.Needs, f.Serves = dependencies(item)
	if awaitsFirstBackend(item) {
		f.Health = meta.HealthProgressing
	}
	return f
}

// backendStartTime is how long a tenant may take to start what a new load balancer of its own forwards to.
const backendStartTime = 15 * time.Minute

// awaitsFirstBackend reports whether item is a load balancer that has never had a healthy VM, and that a tenant
// has just created. That of the API exists before Talos is installed, and that of a Service often before its pods run.
func awaitsFirstBackend(item *summary.Item) bool {
	lb, ok := item.Object.(atlasv1.LoadBalancer)
	if !ok || item.Reason != atlasv1.ReasonNoHealthyBackend {
		return false
	}
	hasServed := item.Since.After(lb.Metadata.CreatedAt)
	return !hasServed && item.Labels[cloudv1.LabelTenant] != "" && time.Since(lb.Metadata.CreatedAt) < backendStartTime
}

// dependencies returns the [notify.Finding.Needs] and Serves of an object. They follow the console's topology, in which hosts
// carry VMs, VMs carry machines and nodes, and those carry tenants and streams, and add storage and load balancers.
func dependencies(item *summary.Item) (needs, serves []string) {
	need := func(kind string, names ...string) { needs = appendKeys(needs, kind, names) }
	serve := func(kind string, names ...string) { serves = appendKeys(serves, kind, names) }
	serve(item.Kind, item.Name)
	need("Host", item.Host)
	switch item.Kind {
	case "Tenant", "Node", "Rollout":
		need("part of "+item.Kind, item.Name)
	case "Stream":
		need("Node", item.Parent)
		serve("part of Rollout", item.Labels[hubv1.LabelRollout])
	case "VirtualMachine", "Machine", "Volume", "LoadBalancer":
		serve("part of Tenant", item.Labels[cloudv1.LabelTenant])
	}
	switch o := item.Object.(type) {
	case atlasv1.Host:
		serve("any", "Host")
	case atlasv1.VirtualMachine:
		need("StoragePool", o.Spec.StoragePool)
		need("Volume", o.Status.Volumes...)
		serve("part of Node", item.Node)
		serve("address", item.Address)
		for _, nic := range o.Status.NICs {
			serve("MAC", nic.MAC)
		}
	case cloudv1.Machine:
		address, _ := cloudv1.ParseMachineAddress(o.Spec.ManagementAddress)
		need("address", address.Host)
		need("MAC", o.Status.Hardware.Identity().MACs...)
	case atlasv1.Volume:
		need("StoragePool", o.Status.StoragePool)
	case atlasv1.StoragePool:
		for _, fault := range o.Status.HostFaults {
			need("Host", fault.Host)
		}
	case atlasv1.Network:
		need("any", "Host")
	case atlasv1.LoadBalancer:
		need("Host", o.Status.Host)
		for _, instance := range o.Status.Instances {
			need("Host", instance.Host)
		}
		for _, backend := range o.Status.Backends {
			need("VirtualMachine", backend.VirtualMachine)
		}
	case atlasv1.Migration:
		need("Host", o.Status.Source, o.Status.Destination)
	case atlasv1.VMSnapshot:
		need("VirtualMachine", o.Spec.VirtualMachine)
	case atlasv1.VMRestore:
		need("VirtualMachine", o.Spec.VirtualMachine)
	case atlasv1.VMBackup:
		need("VirtualMachine", o.Spec.VirtualMachine)
		serve("backup of", o.Spec.VirtualMachine)
	case atlasv1.VMBackupPolicy:
		need("VirtualMachine", o.Status.Unprotected...)
		need("backup of", o.Status.Unprotected...)
	}
	return needs, serves
}

func appendKeys(keys []string, kind string, names []string) []string {
	for _, name := range names {
		if name != "" {
			keys = append(keys, kind+"/"+name)
		}
	}
	return keys
}
