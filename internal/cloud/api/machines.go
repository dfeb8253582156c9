package api

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"uuid"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

type machineChange = resource.Change[cloudv1.MachineSpec, cloudv1.MachineStatus]

// Machines defines the Machine kind. planner may be nil if the definition updates no machine.
func Machines(rules cloud.Rules, planner Planner) *resource.Definition[cloudv1.MachineSpec, cloudv1.MachineStatus] {
	return &resource.Definition[cloudv1.MachineSpec, cloudv1.MachineStatus]{
		Info: &resource.Info{
			Kind: "Machine", Singular: "machine", Plural: "machines", ShortNames: []string{"m"},
			Description: "A machine is a physical or virtual Talos host. Register one that is in maintenance mode; node groups select it by address or label.",
			Storage:     cloud.Machines.Kind,
			Manifests:   machineManifests,
			Parent:      TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			ParentIndex: "tenant",

			ValidateName:       cloud.ValidateMachineName,
			ManagedLabels:      []string{cloudv1.LabelRole, cloudv1.LabelNodeGroup, cloudv1.LabelProvider},
			ManagedAnnotations: []string{cloudv1.AnnotationSlot, cloudv1.AnnotationForceDelete},
			DeleteFlags: map[string]string{
				flagScaleDown:      "Also decrement the node group's count, so that the machine is not replaced.",
				resource.FlagForce: "Remove the machine from its tenant without contacting or resetting it. Requires the admin role.",
			},
			DisplayName:    "{.status.displayName}",
			AlternateNames: []string{"{.status.displayName}", "{.status.network.hostname}", "{.spec.managementAddress}"},
			Health: summary.Rules{
				"Unreachable": meta.HealthFailing, "UpdateFailed": meta.HealthFailing,
				"InvalidSettings": meta.HealthFailing, "NoInstallDisk": meta.HealthFailing, "WrongBootMedia": meta.HealthFailing,
				cloudv1.ConditionAPINotReady: meta.HealthWarning, "Unassigned": meta.HealthIdle,
			},
			Columns: []meta.Column{
				resource.LabelColumn("TENANT", cloudv1.LabelTenant),
				resource.LabelColumn("ROLE", cloudv1.LabelRole),
				{Name: "STAGE", JSONPath: "{.status.displayStage}"},
				{Name: "READY", JSONPath: "{.status.ready}", Format: meta.FormatBool},
				{Name: "ADDRESS", JSONPath: "{.spec.managementAddress}"},
				{Name: "ID", JSONPath: "{.metadata.name}", Wide: true},
				{Name: "CONNECTED", JSONPath: "{.status.connected}", Format: meta.FormatBool, Wide: true},
				{Name: "MAINTENANCE", JSONPath: "{.status.maintenance}", Format: meta.FormatBool, Wide: true},
				{Name: "HOSTNAME", JSONPath: "{.status.network.hostname}"},
				{Name: "TALOS", JSONPath: "{.status.talosVersion}", Wide: true},
				{Name: "KUBERNETES", JSONPath: "{.status.kubernetesVersion}", Wide: true},
				{Name: "CPU", JSONPath: "{.status.hardware.processors[*].coreCount}", Format: meta.FormatSum, Wide: true},
				{Name: "MEMORY-MIB", JSONPath: "{.status.hardware.memoryModules[*].sizeMb}", Format: meta.FormatSum, Wide: true},
				{Name: "ERROR", JSONPath: "{.status.lastError}", Wide: true},
			},
			OperationIDs: strings.NewReplacer("create-machine", "register-machine"),
		},
		GenerateName: func(*machineChange) (string, error) { return uuid.New().String(), nil },
		Summarize:    summarizeMachine,
		Default:      defaultMachine,
		Validate:     validateMachine,
		BeforeDelete: validator{rules}.beforeMachineDelete,
		AfterWrite:   afterMachineWrite,
		Consequences: previewer{planner}.machine,
		FromManifest: machineFromManifest,
		Export:       exportMachine,
		Cascade:      cascadeToMachines,
		// A reset returns a machine to DHCP. The user may have to enter its new address before the
		// reset can be confirmed.
		EditableWhileDeleting: true,
		// Clients must not overwrite these, because the configuration is generated from them. For
		// example, a machine does not boot if its encryption setting differs from its disk.
		KeepStatus: func(s *cloudv1.MachineStatus, old cloudv1.MachineStatus) {
			s.DisplayName, s.DisplayStage = "", ""
			s.Install = old.Install
			s.Settings = old.Settings
		},
		Derive: deriveMachine,
	}
}

// deriveMachine computes the fields that clients see. The stored status.ready disregards the API server:
// a machine without one still runs pods and etcd, so the controllers must not consider it safe to stop.
func deriveMachine(m *cloudv1.Machine) {
	m.Spec.Connected = m.Status.Connected
	if m.Status.Settings != nil {
		settings := *m.Status.Settings
		settings.Entry.ConfigPatches = redactPatches(settings.Entry.ConfigPatches)
		m.Status.Settings = &settings
	}
	if m.Status.Ready && m.Status.APIServerError != "" {
		m.Status.Ready = false
		m.Status.LastError = cmp.Or(m.Status.LastError, "API server: "+m.Status.APIServerError)
	}
	shown := &cloud.Machine{Spec: m.Spec, Status: m.Status}
	shown.Name, shown.Labels, shown.Annotations = m.Metadata.Name, m.Metadata.Labels, m.Metadata.Annotations
	m.Status.DisplayName = cloud.DisplayName(shown)
	m.Status.DisplayStage = cloud.DisplayStage(shown)
	if m.Metadata.DeletionTimestamp != nil {
		m.Status.DisplayStage = cloudv1.StageRemoving
	}
}

func validateMachine(c *machineChange) (field.ErrorList, error) {
	errs := append(cloud.MachineChange{New: c.New, Old: c.Old}.Validate(), cloud.ValidateInstallDisk(c.New)...)
	newlyProtected := c.Old != nil && meta.Protected(c.New.Annotations) && !meta.Protected(c.Old.Annotations)
	if newlyProtected && c.Old.Status.Stage == cloudv1.StageRemoving && !c.Old.Deleting() {
		path := field.NewPath("metadata", "annotations").Key(meta.AnnotationProtected)
		errs = append(errs, field.Forbidden(path, "the machine is already being removed from its tenant"))
	}
	address := c.New.Spec.ManagementAddress
	unchanged := c.Old != nil && address == c.Old.Spec.ManagementAddress
	if len(errs) > 0 || unchanged {
		return errs, nil
	}
	user, err := vipUser(c.Tx, address)
	if user != "" {
		errs = append(errs, field.Invalid(field.NewPath("spec", "managementAddress"), address, "is in use by "+user))
	}
	return errs, err
}

// defaultMachine discards the read-only fields of the requested spec. It changes the address of an
// assigned machine through [cloud.SetAddress], which maintains spec.formerAddresses.
func defaultMachine(_ context.Context, c *machineChange) error {
	c.New.Spec = cloudv1.MachineSpec{ManagementAddress: c.New.Spec.ManagementAddress, InstallDisk: c.New.Spec.InstallDisk}
	if c.Old == nil {
		c.New.Status.Stage = cloudv1.StageInitializing
	} else {
		c.New.Spec.Restart = c.Old.Spec.Restart
		c.New.Spec.FormerAddresses = c.Old.Spec.FormerAddresses
		if from, to := c.Old.Spec.ManagementAddress, c.New.Spec.ManagementAddress; from != to && cloud.Assigned(c.Old) {
			c.New.Spec.ManagementAddress = from
			cloud.SetAddress(&c.New.Spec, to)
		}
	}
	return nil
}

func afterMachineWrite(ctx context.Context, c *machineChange) error {
	switch {
	case c.Old == nil:
		return claimAddress(c.Tx, c.New, "")
	case c.Removed:
		return cloud.MoveAddressClaim(c.Tx, c.Old.Name, c.Old.Spec.ManagementAddress, "")
	case c.New.Spec.ManagementAddress != c.Old.Spec.ManagementAddress:
		return claimAddress(c.Tx, c.New, c.Old.Spec.ManagementAddress)
	case c.Parent != "" && c.New.Deleting():
		return invalidateReady(ctx, c)
	}
	return nil
}

// machineAt returns the machine that has claimed a canonical address, or [store.ErrNotFound].
func machineAt(r store.Reader, address string) (*cloud.Machine, error) {
	name, err := r.Claimed(cloud.ClaimMachineAddress, address)
	if err != nil {
		return nil, err
	}
	return cloud.Machines.Get(r, name)
}

// displayNameOf returns the display name of the machine with the given ID. It returns the ID if the machine
// cannot be read, or is unassigned and thus has no other name than its address.
func displayNameOf(r store.Reader, id string) string {
	m, err := cloud.Machines.Get(r, id)
	if err != nil || !cloud.Assigned(m) {
		return id
	}
	return cloud.DisplayName(m)
}

// claimAddress moves the claim of m from its previous address, if any. It fails with a conflict if
// another machine has the new one.
func claimAddress(tx store.Tx, m *cloud.Machine, previous string) error {
	if err := cloud.MoveAddressClaim(tx, m.Name, previous, m.Spec.ManagementAddress); !errors.Is(err, store.ErrClaimed) {
		return err
	}
	address, _ := addressOf(m)
	owner, err := tx.Claimed(cloud.ClaimMachineAddress, address.String())
	if err != nil {
		return err
	}
	p := rest.Conflict("address %s is already registered to machine %s", address, displayNameOf(tx, owner))
	p.Causes = []rest.Cause{{Field: "spec.managementAddress", Message: "Duplicate value: " + address.String()}}
	return p
}

func addressOf(m *cloud.Machine) (cloudv1.MachineAddress, bool) {
	address, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
	return address, err == nil
}

func summarizeMachine(m *cloudv1.Machine, s *meta.Summary) {
	s.Address = m.Spec.ManagementAddress
	s.Title = m.Status.DisplayName
	s.Keywords = []string{m.Status.Network.Hostname}
	// When a machine has just become ready, its condition and the error of its API server are still those
	// of the boot. If that error lasts, the reason becomes APINotReady.
	justBooted := m.Status.Stage == cloudv1.StageReady && m.Status.APIServerError != ""
	if s.Reason == cloudv1.ReasonNotHealthy && m.Status.Connected && m.Status.LastError != "" && !justBooted {
		s.Health = meta.HealthWarning
	}
	if since := m.Status.DisconnectedAt; since != nil && s.Health == meta.HealthIdle {
		summary.Raise(s, meta.HealthWarning, meta.Condition{Reason: "Unreachable", Message: m.Status.LastError, LastTransitionTime: *since})
	}
}
