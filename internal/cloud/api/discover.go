package api

import (
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"time"
	"uuid"

	"github.com/danielgtaylor/huma/v2"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/discovery"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const progressInterval = 200 * time.Millisecond

type discoverInput struct {
	Watch bool `query:"watch" doc:"Stream progress events, one JSON object per line. The last event is DONE."`
	Body  cloudv1.DiscoveryRequest
}

func (s *service) registerDiscover(a *rest.API) {
	const path = "/api/v1/machines/discover"
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: path, ID: "discover-machines", Access: rest.Edit, Status: http.StatusOK,
		Summary: "Scan a network and register machines in maintenance mode", Tags: []string{"Machines"},
		Description: "Probes port 50000 of every address, 256 at a time. " +
			"Machines with a known address or known hardware are not registered again; one that has moved gets its new address. " +
			"Canceling the request stops the scan and keeps the machines registered so far.",
	}, s.discover)
	schemas := a.OpenAPI().Components.Schemas
	a.OpenAPI().Paths[path].Post.Responses["200"].Content = map[string]*huma.MediaType{
		"application/json": {Schema: &huma.Schema{OneOf: []*huma.Schema{
			schemas.Schema(reflect.TypeFor[cloudv1.Discovery](), true, ""),
			schemas.Schema(reflect.TypeFor[cloudv1.DiscoveryEvent](), true, ""),
		}}},
	}
}

func (s *service) discover(ctx context.Context, in *discoverInput) (*rest.Stream, error) {
	network, err := discovery.ParseNetwork(in.Body.CIDR)
	if err != nil {
		return nil, invalidField("cidr", err.Error())
	}
	d := &discoveryRun{service: s, streaming: in.Watch, labels: in.Body.Labels, reported: map[string]bool{}}
	d.result.Items = []cloudv1.Discovered{}
	d.result.Configured = []string{}
	if err := s.machines.ValidateLabels(d.labels); err != nil {
		return nil, err
	}
	if d.known, err = s.identities(ctx); err != nil {
		return nil, err
	}
	scanCtx, cancel := context.WithCancel(ctx)
	d.result.Total, d.results = s.scanner.Scan(scanCtx, network)
	return rest.WatchStream(rest.Watch{Next: d.next, Close: cancel}), nil
}

// identities returns the hardware identities of the registered machines, by name.
func (s *service) identities(ctx context.Context) (map[string]cloudv1.Identity, error) {
	known := map[string]cloudv1.Identity{}
	err := s.Store.View(ctx, func(r store.Reader) error {
		all, _, err := cloud.Machines.List(r, store.Query{})
		for _, m := range all {
			known[m.Name] = m.Status.Hardware.Identity()
		}
		return err
	})
	return known, err
}

// discoveryRun streams the results of one scan to a client.
type discoveryRun struct {
	service      *service
	results      <-chan discovery.Result
	streaming    bool
	labels       map[string]string
	known        map[string]cloudv1.Identity // by machine name
	reported     map[string]bool             // names of the machines found in this scan
	scanned      int
	lastProgress time.Time
	result       cloudv1.Discovery
	done         bool
}

// next blocks until there is an event to send.
func (d *discoveryRun) next(ctx context.Context) (rest.Frames, error) {
	if d.done {
		return rest.Frames{}, io.EOF
	}
	for {
		select {
		case <-ctx.Done():
			return rest.Frames{}, ctx.Err()
		case seen, more := <-d.results:
			if !more {
				return d.end()
			}
			d.scanned++
			found, err := d.record(ctx, seen)
			if err != nil {
				return rest.Frames{}, err
			}
			switch {
			case !d.streaming:
			case found != nil:
				return frame(d.event(cloudv1.DiscoveryFound, found))
			case time.Since(d.lastProgress) >= progressInterval:
				d.lastProgress = time.Now()
				return frame(d.event(cloudv1.DiscoveryProgress, nil))
			}
		}
	}
}

func (d *discoveryRun) event(kind string, found *cloudv1.Discovered) cloudv1.DiscoveryEvent {
	return cloudv1.DiscoveryEvent{Type: kind, Scanned: d.scanned, Total: d.result.Total, Found: found}
}

func (d *discoveryRun) end() (rest.Frames, error) {
	if d.scanned < d.result.Total {
		return rest.Frames{}, errors.New("scan canceled")
	}
	d.done = true
	slices.Sort(d.result.Configured)
	if !d.streaming {
		return frame(d.result)
	}
	last := d.event(cloudv1.DiscoveryDone, nil)
	last.Result = &d.result
	return frame(last)
}

func frame(v any) (rest.Frames, error) {
	data, err := rest.EncodeEvent(v)
	return rest.Frames{Events: [][]byte{data}}, err
}

// record adds a probe's result to the scan's, and registers the machine if it is new. It returns the
// machine if this scan has not reported it yet.
func (d *discoveryRun) record(ctx context.Context, seen discovery.Result) (*cloudv1.Discovered, error) {
	if seen.Configured {
		d.result.Configured = append(d.result.Configured, seen.Address.Host)
	}
	if seen.Machine == nil {
		return nil, nil
	}
	var found cloudv1.Discovered
	// ctx also ends whenever a heartbeat is due. Ignore that, or this result would be lost.
	err := d.service.Store.Update(context.WithoutCancel(ctx), func(tx store.Tx) error {
		m, isNew, err := d.findOrRegister(tx, seen.Address, seen.Machine)
		if err != nil {
			return err
		}
		found = cloudv1.Discovered{Machine: d.service.machines.Render(m), New: isNew}
		return nil
	})
	if err != nil {
		return nil, err
	}
	name := found.Machine.Metadata.Name
	if d.known[name].IsZero() {
		d.known[name] = seen.Machine.Hardware.Identity()
	}
	if d.reported[name] {
		return nil, nil // already reported at another address
	}
	d.reported[name] = true
	d.result.Items = append(d.result.Items, found)
	return &found, nil
}

// findOrRegister returns the machine at an address and reports whether it was newly registered. Known
// hardware at a new address is not registered again: it has moved, or has several addresses.
func (d *discoveryRun) findOrRegister(tx store.Tx, at cloudv1.MachineAddress, o *machineapi.Observation) (*cloud.Machine, bool, error) {
	id := o.Hardware.Identity()
	occupant, err := machineAt(tx, at.String())
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return nil, false, err
	}
	occupied := err == nil
	if occupied && occupant.Status.Hardware.Identity().Matches(id) {
		return occupant, false, nil
	}
	for _, name := range slices.Sorted(maps.Keys(d.known)) {
		if known := d.known[name]; known.IsZero() || !known.Matches(id) {
			continue
		}
		switch m, err := cloud.Machines.Get(tx, name); {
		case errors.Is(err, store.ErrNotFound): // It was deleted during the scan.
		case err != nil:
			return nil, false, err
		default:
			return m, false, d.updateAddress(tx, m, at)
		}
	}
	if occupied {
		return occupant, false, nil // The occupant's status reports the hardware mismatch.
	}
	// Name the machine after its hardware UUID, unless that is invalid or another machine has the
	// name.
	name := uuid.New().String()
	if parsed, err := uuid.Parse(id.UUID); err == nil {
		switch m, err := cloud.Machines.Get(tx, parsed.String()); {
		case errors.Is(err, store.ErrNotFound):
			name = parsed.String()
		case err != nil:
			return nil, false, err
		case m.Status.Hardware.Identity().Matches(id):
			return m, false, d.updateAddress(tx, m, at) // It was registered by name, or by another scan.
		}
	}
	m := &cloud.Machine{Status: cloudv1.MachineStatus{Stage: cloudv1.StageInitializing}}
	m.Name = name
	m.Labels = maps.Clone(d.labels)
	m.Spec.ManagementAddress = at.String()
	m.Status.Hardware = o.Hardware
	m.Status.Network = o.Network
	m.Status.TalosVersion = o.TalosVersion
	m.Status.Connected = true
	m.Status.Maintenance = true
	if err := cloud.Machines.Create(tx, m); err != nil {
		return nil, false, err
	}
	return m, true, claimAddress(tx, m, "")
}

// updateAddress moves an unreachable machine to the address where it was found.
func (d *discoveryRun) updateAddress(tx store.Tx, m *cloud.Machine, at cloudv1.MachineAddress) error {
	if d.reported[m.Name] || m.Status.Connected {
		return nil
	}
	return cloud.MoveMachine(tx, m, at.String())
}
