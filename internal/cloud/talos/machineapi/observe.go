package machineapi

import (
	"cmp"
	"context"
	"io"
	"strings"

	"github.com/cosi-project/runtime/pkg/resource"
	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/cosi-project/runtime/pkg/state"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/panics"
)

// Status is a machine's current state.
type Status struct {
	// Stage is never removing or updating, because only the controller knows the intent. The Talos
	// stage resetting maps to stopping, and upgrading to restarting.
	Stage cloudv1.Stage
	// Ready is true if all services are healthy and the node has joined its cluster.
	Ready bool
	// Maintenance is true if the machine has no configuration.
	Maintenance bool
	// Unmet lists the unmet readiness conditions, such as "services: etcd not healthy".
	Unmet []string
	// NodeNotReady is true if the only unmet condition is that the machine's registered Node is not ready.
	NodeNotReady bool
}

// WithoutCNI returns s with the Node's readiness ignored. In a cluster without a CNI, no Node is ready.
func (s Status) WithoutCNI() Status {
	if s.NodeNotReady {
		s.Stage = cloudv1.StageReady
		s.Ready = true
		s.Unmet = nil
	}
	return s
}

// WithUnreachableNode returns s for a machine whose kubelet no longer reports to Kubernetes. Talos stays
// ready if it cannot reach the Kubernetes API either, because it never learns the Node's new status.
func (s Status) WithUnreachableNode() Status {
	if s.Stage == cloudv1.StageReady {
		s.Stage = cloudv1.StageConfiguring
		s.Ready = false
		s.Unmet = []string{"the kubelet has stopped updating its Node; check the machine's clock and its route to the Kubernetes API"}
	}
	return s
}

// Observation is everything that a machine reports about itself. Unavailable or forbidden fields
// are empty.
type Observation struct {
	Status
	// BootID is the kernel's boot ID. It is empty in maintenance mode.
	BootID string
	// Role, KubernetesVersion and ConfigDigest (see [ConfigDigest]) are empty in maintenance mode.
	Role              cloudv1.Role
	TalosVersion      string // without "v"
	KubernetesVersion string // the kubelet's, without "v"
	APIServerVersion  string // without "v"; empty for a worker
	ConfigDigest      string
	TalosCA           string // the PEM certificate in the configuration
	Hardware          cloudv1.Hardware
	Network           cloudv1.Network
	Schematic         cloudv1.Schematic
	vips              []string // the virtual IPs in the configuration
	Platform          string
	SecureBoot        bool
}

// Status returns the machine's status.
func (c *Client) Status(ctx context.Context) (Status, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	st, err := c.status(ctx)
	return st, c.classify(ctx, "get status", err)
}

func (c *Client) status(ctx context.Context) (Status, error) {
	res, err := safe.StateGetByID[*runtime.MachineStatus](ctx, c.cosi, runtime.MachineStatusID)
	if state.IsNotFoundError(err) {
		// The machine has just started its API.
		return c.statusOf(runtime.MachineStatusSpec{}), nil
	}
	if err != nil {
		return Status{}, err
	}
	return c.statusOf(*res.TypedSpec()), nil
}

// statusOf converts a Talos status. A booting machine that accepts an unauthenticated client has no
// configuration, so it counts as initializing.
func (c *Client) statusOf(spec runtime.MachineStatusSpec) Status {
	st := Status{Ready: spec.Status.Ready && spec.Stage == runtime.MachineStageRunning}
	for _, u := range spec.Status.UnmetConditions {
		st.Unmet = append(st.Unmet, u.Name+": "+u.Reason)
	}
	switch spec.Stage {
	case runtime.MachineStageMaintenance:
		st.Stage = cloudv1.StageInitializing
		st.Maintenance = true
	case runtime.MachineStageInstalling:
		st.Stage = cloudv1.StageInstalling
	case runtime.MachineStageRebooting, runtime.MachineStageUpgrading:
		st.Stage = cloudv1.StageRestarting
	case runtime.MachineStageShuttingDown, runtime.MachineStageResetting:
		st.Stage = cloudv1.StageStopping
	case runtime.MachineStageRunning:
		st.Stage = cloudv1.StageConfiguring
		if st.Ready {
			st.Stage = cloudv1.StageReady
		}
		st.NodeNotReady = len(st.Unmet) == 1 && strings.HasPrefix(st.Unmet[0], "nodeReady: ") && strings.HasSuffix(st.Unmet[0], " is not ready")
	default:
		st.Stage = cloudv1.StageConfiguring
		if !c.secured {
			st.Stage = cloudv1.StageInitializing
		}
	}
	return st
}

// Observe returns the machine's status, versions, hardware and network details.
func (c *Client) Observe(ctx context.Context) (Observation, error) {
	return c.observe(ctx, c.readSystem, c.readProcessors, c.readMemory, c.readDisks, c.readHostname, c.readAddresses,
		c.readLinks, c.readGateways, c.readPlatform)
}

// ObserveSoftware is like Observe, but leaves Hardware, Network, Platform and SecureBoot empty.
func (c *Client) ObserveSoftware(ctx context.Context) (Observation, error) { return c.observe(ctx) }

func (c *Client) observe(ctx context.Context, readers ...func(context.Context, *Observation) error) (Observation, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	var o Observation
	st, err := c.status(ctx)
	if err != nil {
		return o, c.classify(ctx, "observe", err)
	}
	o.Status = st
	readers = append(readers, c.readVersion, c.readExtensions)
	if c.secured {
		readers = append(readers, c.readConfig, c.readBootID)
	}
	g, gctx := errgroup.WithContext(ctx)
	const maxConcurrentReads = 4
	g.SetLimit(maxConcurrentReads)
	for _, read := range readers {
		// Each reader writes different fields.
		g.Go(panics.Guard(func() error { return ignoreUnsupported(read(gctx, &o)) }))
	}
	if err := g.Wait(); err != nil {
		panics.Resume(err)
		return Observation{}, c.classify(ctx, "observe", err)
	}
	o.keepOwnAddresses()
	return o, nil
}

// ignoreUnsupported drops the errors for data that the machine lacks or does not expose.
func ignoreUnsupported(err error) error {
	if state.IsNotFoundError(err) {
		return nil
	}
	switch client.StatusCode(err) {
	case codes.NotFound, codes.Unimplemented, codes.PermissionDenied, codes.InvalidArgument:
		return nil
	}
	return err
}

func (c *Client) readVersion(ctx context.Context, o *Observation) error {
	v, err := safe.StateGetByID[*runtime.Version](ctx, c.cosi, "version")
	if err == nil {
		o.TalosVersion = strings.TrimPrefix(v.TypedSpec().Version, "v")
		return nil
	}
	if ignoreUnsupported(err) != nil || !c.secured {
		return err
	}
	resp, err := client.FilterMessages(c.machine.Version(ctx, &emptypb.Empty{}))
	if err != nil {
		return err
	}
	for _, m := range resp.GetMessages() {
		o.TalosVersion = strings.TrimPrefix(m.GetVersion().GetTag(), "v")
	}
	return nil
}

const bootIDPath = "/proc/sys/kernel/random/boot_id"

func (c *Client) readBootID(ctx context.Context, o *Observation) error {
	stream, err := c.machine.Read(ctx, &machinepb.ReadRequest{Path: bootIDPath})
	if err != nil {
		return err
	}
	r, err := client.ReadStream(stream)
	if err != nil {
		return err
	}
	defer func() { _ = r.Close() }()
	text, err := io.ReadAll(io.LimitReader(r, 128))
	if err != nil {
		return err
	}
	o.BootID = strings.TrimSpace(string(text))
	if o.BootID == "" {
		// ReadStream reports a canceled call or a timeout as the end of the file.
		return cmp.Or(ctx.Err(), context.DeadlineExceeded)
	}
	return nil
}

// Watch watches the machine's status and configuration. It calls started once the watch is
// established, and changed for each later change. It blocks until ctx is done or the watch fails,
// and returns the cause.
func (c *Client) Watch(ctx context.Context, started, changed func()) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	events := make(chan state.Event)
	targets := []resource.Metadata{*runtime.NewMachineStatus().Metadata()}
	if c.secured {
		targets = append(targets, configMetadata())
	}
	for _, md := range targets {
		if err := c.cosi.Watch(ctx, md, events); err != nil {
			return c.classify(ctx, "watch", err)
		}
	}
	// The first event for each target is its current state.
	seen := map[resource.Type]bool{}
	for {
		var e state.Event
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case e = <-events:
		}
		switch {
		case e.Type == state.Errored:
			return c.classify(ctx, "watch", e.Error)
		case e.Type == state.Bootstrapped, e.Type == state.Noop:
		case seen[e.Resource.Metadata().Type()]:
			changed()
		default:
			seen[e.Resource.Metadata().Type()] = true
			if len(seen) == len(targets) {
				started()
			}
		}
	}
}
