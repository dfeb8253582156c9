package hub

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"reflect"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/fields"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// conditionHealthy is True once the desired version of a running stream has proved healthy.
const conditionHealthy = "Healthy"

type streamSpec struct {
	State hubv1.State `json:"state,omitempty" enum:"running,stopped,absent" doc:"The desired state; running by default. Only deletion sets absent."`
	configSpec
}

type streamStatus struct {
	resource.Status
	Convergence          hubv1.ConvergenceState `json:"convergence" enum:"unknown,pending,applying,in_sync,degraded,blocked" doc:"How the node's report compares with the spec."`
	Reason               string                 `json:"reason,omitempty" doc:"Why the stream is not in sync."`
	Summary              string                 `json:"summary" doc:"The convergence, reason and conditions, for display."`
	ConfigSummary        string                 `json:"configSummary,omitempty" doc:"The desired config version and, if it differs, the running one, for display."`
	HealthyConfigVersion string                 `json:"healthyConfigVersion,omitempty" doc:"The last config version that proved healthy."`
	DesiredConfigVersion string                 `json:"desiredConfigVersion,omitempty" doc:"The config version that holds spec.config."`
	Operation            string                 `json:"operation,omitempty" doc:"The latest operation."`
	State                hubv1.State            `json:"state,omitempty" enum:"running,completed,stopped,absent,starting,stopping,failed" doc:"The state that the node reported."`
	ConfigVersion        string                 `json:"configVersion,omitempty" doc:"The config version that the node reported."`
	Failure              *hubv1.Failure         `json:"failure,omitempty" doc:"The failure that the node reported."`
	ReportedGeneration   int64                  `json:"reportedGeneration,omitempty" doc:"The generation that the node reported."`
	ReportedAt           time.Time              `json:"reportedAt,omitzero" doc:"When the node's report last changed."`
}

func (a *app) streamKind() *resource.Kind {
	return &resource.Kind{
		Kind: "Stream", Singular: "stream", Plural: "streams",
		Description: "A Bento pipeline or a process that runs on a node.",
		Parent:      "Node", ParentLabel: hubv1.LabelNode,
		Verbs: []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbDelete},
		Conditions: []string{
			conditionHealthy, hubv1.ConditionBacklogUnreadable, hubv1.ConditionBufferStranded, hubv1.ConditionDeadLetters,
			hubv1.ConditionLimitsNotEnforced, hubv1.ConditionRestartRequired, hubv1.ConditionWaitingForLease,
		},
		Manifests: streamManifests,
		Columns: []meta.Column{
			nodeColumn, nameColumn,
			{Name: "DESIRED", JSONPath: "{.spec.state}"},
			{Name: "OBSERVED", JSONPath: "{.status.state}"},
			{Name: "CONVERGENCE", JSONPath: "{.status.summary}"},
			{Name: "CONFIG", JSONPath: "{.status.configSummary}"},
			{Name: "GEN", JSONPath: "{.metadata.generation}"},
			sinceColumn,
			{Name: "OPERATION", JSONPath: "{.status.operation}", Wide: true},
			{Name: "FAILURE", JSONPath: "{.status.failure.message}"},
		},
		AlwaysQualified: true, HiddenFields: []string{"config"}, DeleteFlags: []string{"if-generation", "idempotency-key"},
		ListsDeleted: true, Normalize: normalizeStream, EncodeSpec: encodeConfig, Describe: a.describeStream,
		ListsAcrossParents: true,
		Type:               reflect.TypeFor[meta.Resource[streamSpec, streamStatus]](),
		Open: func(c *client.Client, node string) resource.Collection {
			return streams{hub: c.Hub(), env: a.Env, node: node, configs: configCache{}}
		},
	}
}

// streams adapts the streams of one node, or of all nodes. The server keeps the record of a removed
// stream in order to remember its generation; the adapter treats such a stream as deleted.
type streams struct {
	hub     client.Hub
	env     *cmdutil.Env
	node    string
	configs configCache
}

func removed(s *hubv1.Stream) bool {
	return hubv1.Removed(s.Desired, s.Convergence, s.ConvergenceReason)
}

// hidden reports whether q treats s as deleted.
func hidden(s *hubv1.Stream, q resource.Query) bool {
	needsAttention := q.ShowRemains && s.Observed.HoldsMessages()
	return removed(s) && !q.ShowDeleted && !needsAttention
}

func desiredOf(s *hubv1.Stream) hubv1.Desired { return *cmp.Or(s.Desired, &hubv1.Desired{}) }

// readiness derives Ready from the convergence. The server updates the convergence in the same
// transaction as the desired state, so the current generation is always observed.
func readiness(s *hubv1.Stream) resource.Status {
	message := convergenceText(s.Convergence, s.ConvergenceReason)
	if failure := failureOf(s.Observed); failure != "" {
		message += "; " + failure
	}
	inSync := s.Convergence == hubv1.ConvergenceInSync
	status := resource.NewStatus(desiredOf(s).Generation, inSync, string(s.Convergence), message, s.ConvergenceSince)
	if s.Convergence == hubv1.ConvergenceBlocked {
		status.MarkStalled()
	}
	status.Conditions = append(status.Conditions, healthConditions(s)...)
	return status
}

func (c streams) object(ctx context.Context, s *hubv1.Stream, brief bool) (_ *meta.Object, err error) {
	desired := desiredOf(s)
	observed := cmp.Or(s.Observed, &hubv1.Observed{})
	m := meta.Metadata{
		Name: s.StreamID, Generation: desired.Generation, CreatedAt: s.CreatedAt, UpdatedAt: s.UpdatedAt,
		Labels: s.Labels(), Annotations: s.Annotations,
	}
	if desired.State == hubv1.StateAbsent {
		m.DeletionTimestamp = &s.ConvergenceSince // the Hub does not report the exact time
	}
	spec := streamSpec{State: desired.State}
	if !brief {
		spec.configSpec, err = c.configs.get(ctx, c.hub, desired.ConfigVersion)
	}
	status := streamStatus{
		Status: readiness(s), Convergence: s.Convergence, Reason: s.ConvergenceReason, Summary: summary(s),
		ConfigSummary: configSummary(s), HealthyConfigVersion: s.HealthyConfigVersion,
		DesiredConfigVersion: desired.ConfigVersion, Operation: s.IntentID,
		State: observed.State, ConfigVersion: observed.ConfigVersion, Failure: observed.Failure,
		ReportedGeneration: observed.Generation, ReportedAt: observed.ReportedAt,
	}
	return resource.NewObject(m, spec, status), err
}

func (c streams) Get(ctx context.Context, name string) (*meta.Object, error) {
	s, err := c.existing(ctx, name)
	if err != nil {
		return nil, err
	}
	return c.object(ctx, s, false)
}

// existing returns a stream, unless it was removed.
func (c streams) existing(ctx context.Context, name string) (*hubv1.Stream, error) {
	s, err := c.hub.Stream(ctx, c.node, name)
	if err != nil || !removed(s) {
		return s, err
	}
	err = resource.NotFound("stream", hubv1.StreamName(c.node, name))
	if s.Observed.HoldsMessages() {
		err = fmt.Errorf("%w: it was deleted, but %s", err, keptMessages(ctx, c.hub, s))
	}
	return nil, err
}

// listStreams returns the streams of a node, or of all nodes, without node configurations.
func listStreams(ctx context.Context, h client.Hub, node string) (all []hubv1.Stream, err error) {
	if node == "" {
		all, err = h.AllStreams(ctx)
	} else {
		all, err = h.Streams(ctx, node)
	}
	return slices.DeleteFunc(all, func(s hubv1.Stream) bool { return s.StreamID == hubv1.NodeConfig }), err
}

func (c streams) List(ctx context.Context, q resource.Query) ([]meta.Object, error) {
	all, err := listStreams(ctx, c.hub, c.node)
	if err != nil {
		return nil, err
	}
	var items []meta.Object
	for _, s := range all {
		if hidden(&s, q) {
			continue
		}
		o, err := c.object(ctx, &s, q.Brief)
		if err != nil {
			return nil, err
		}
		items = append(items, *o)
	}
	return items, nil
}

func (c streams) Watch(ctx context.Context, q resource.Query) iter.Seq2[resource.Event, error] {
	return func(yield func(resource.Event, error) bool) {
		for e, err := range c.hub.Watch(ctx, client.StreamWatch{Node: c.node, Stream: q.Name, OnRetry: q.OnRetry}) {
			if e.Object.StreamID == hubv1.NodeConfig && q.Name == "" {
				continue
			}
			if hidden(&e.Object, q) {
				e.Type = meta.Deleted
			}
			o, convertErr := c.object(ctx, &e.Object, q.Brief)
			if !yield(resource.Event{Type: e.Type, Object: *o}, cmp.Or(err, convertErr)) {
				return
			}
		}
	}
}

func normalizeStream(ctx context.Context, c *client.Client, desired, live *meta.Object) error {
	spec, current, err := decodeSpecs[streamSpec](desired, live)
	if err != nil {
		return err
	}
	if err := validateAnnotations(desired); err != nil {
		return err
	}
	// A stream that its node reports, but that nobody declared, has an empty spec. Applying that spec
	// again must change nothing, so it gets no default state.
	staysUndeclared := current.State == "" && spec == (streamSpec{})
	if !staysUndeclared {
		spec.State = cmp.Or(spec.State, hubv1.StateRunning)
		if spec.State != hubv1.StateRunning && spec.State != hubv1.StateStopped {
			return fmt.Errorf("spec.state must be running or stopped, not %q", spec.State)
		}
	}
	if err := spec.normalize(ctx, c.Hub(), current.configSpec); err != nil {
		return err
	}
	if spec.State == hubv1.StateRunning && spec.Config == "" {
		return errors.New("a running stream requires spec.config or spec.configVersion")
	}
	desired.Spec, err = json.Marshal(spec)
	return err
}

func (c streams) Replace(ctx context.Context, desired, live *meta.Object) (*meta.Object, error) {
	m := desired.Metadata
	labels := maps.Clone(m.Labels)
	delete(labels, hubv1.LabelRollout)
	hasCustomLabels := len(labels) > 0 && !maps.Equal(labels, map[string]string{hubv1.LabelNode: c.node})
	if hasCustomLabels {
		return nil, errors.New("streams do not support custom labels")
	}
	spec, current, err := decodeSpecs[streamSpec](desired, live)
	if err != nil {
		return nil, err
	}
	changes := hubv1.Changes(live.Metadata.Annotations, m.Annotations)
	onlyAnnotations := spec == current && len(changes) > 0
	if !onlyAnnotations {
		err = c.writeSpec(ctx, m, spec)
	}
	if err == nil && len(changes) > 0 {
		_, err = c.hub.AnnotateStream(ctx, c.node, m.Name, changes, client.MutationOptions{})
	}
	return desired, err
}

func (c streams) writeSpec(ctx context.Context, m meta.Metadata, spec streamSpec) error {
	version, err := spec.publish(ctx, c.env, c.hub, sources{{name: "spec.config"}}, "", false)
	if err != nil {
		return err
	}
	state := hubv1.DesiredState{State: spec.State, ConfigVersion: version}
	_, err = c.hub.SetDesiredState(ctx, c.node, m.Name, state, client.MutationOptions{IfGeneration: &m.Generation})
	return err
}

func (c streams) Delete(ctx context.Context, name string, o resource.DeleteOptions) (bool, error) {
	// Setting a desired state would create a missing stream.
	s, err := c.existing(ctx, name)
	if err != nil {
		return false, err
	}
	kept := keptMessages(ctx, c.hub, s)
	_, err = c.hub.SetDesiredState(ctx, c.node, name, hubv1.DesiredState{State: hubv1.StateAbsent}, o.MutationOptions)
	if err == nil && kept != "" {
		c.env.Notef("Warning: stream %s: %s.\n", hubv1.StreamName(c.node, name), kept)
	}
	return false, err
}

func (c streams) PreviewDelete(ctx context.Context, name string, _ resource.DeleteOptions) ([]meta.Consequence, error) {
	s, err := c.existing(ctx, name)
	if err != nil {
		return nil, err
	}
	return []meta.Consequence{streamDeletion(ctx, c.hub, s)}, nil
}

func streamDeletion(ctx context.Context, h client.Hub, s *hubv1.Stream) meta.Consequence {
	message := "it is stopped and removed from its node"
	if kept := keptMessages(ctx, h, s); kept != "" {
		message += "; " + kept
	}
	return meta.Consequence{Effect: meta.EffectDelete, Kind: "Stream", Parent: s.NodeID, Name: s.StreamID, Message: message}
}

// streamMetrics returns nil if the node has not reported metrics.
func streamMetrics(ctx context.Context, h client.Hub, node, stream string) (*hubv1.StreamMetrics, error) {
	m, err := h.Metrics(ctx, node, stream)
	switch {
	case client.IsNotFound(err), client.IsNodeUnavailable(err):
		return nil, nil
	case err != nil:
		return nil, err
	case m.ReportedAt == nil:
		return nil, nil
	}
	return m, nil
}

func (a *app) describeStream(ctx context.Context, c *client.Client, d *ui.Description, o *meta.Object) error {
	node, name := o.Metadata.Labels[hubv1.LabelNode], o.Metadata.Name
	m, err := streamMetrics(ctx, c.Hub(), node, name)
	if err != nil {
		return err
	}
	if m != nil {
		section := &ui.Description{Now: d.Now}
		section.Field("Input", fmt.Sprintf("%d messages, %s/s", m.InputMessages, formatRate(m.InputPerSecond)))
		section.Field("Output", fmt.Sprintf("%d messages, %s/s", m.OutputMessages, formatRate(m.OutputPerSecond)))
		section.Field("Errors", fmt.Sprintf("%d, %s/s", m.Errors, formatRate(m.ErrorsPerSecond)))
		if m.LagMessages >= 0 {
			section.Field("Lag", fmt.Sprintf("%d messages", m.LagMessages))
		}
		section.Field("Process", fmt.Sprintf("up %s, %d restarts, %.1fs of CPU", ui.Age(ui.Seconds(m.UptimeSeconds)), m.Restarts, m.CPUSeconds))
		section.Field("Memory", ui.Bytes(m.MemoryBytes))
		section.Time("Reported", *m.ReportedAt)
		d.Section("Metrics", section.String())
		describeMessages(d, &m.Metrics)
		describeComponents(d, m.Components)
		describeCustomMetrics(d, m.Custom)
	}
	history, err := streamHistory(ctx, c.Hub(), node, name)
	if err != nil {
		return err
	}
	describeHistory(d, history)
	return a.DescribeRelated(ctx, d, "Operation", node, resource.Query{Fields: fields.OneTermEqualSelector("spec.stream", name)})
}
