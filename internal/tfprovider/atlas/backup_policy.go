package atlas

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/resourcevalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/booldefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/int64default"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// policyResource is atlas_backup_policy. Its schedule and retention are required, so that the
// configuration alone says which backups are deleted.
type policyResource struct{ baseResource }

type policyModel struct {
	baseModel
	Selector    types.String `tfsdk:"selector"`
	Schedule    types.String `tfsdk:"schedule"`
	KeepLast    types.Int64  `tfsdk:"keep_last"`
	KeepDaily   types.Int64  `tfsdk:"keep_daily"`
	KeepWeekly  types.Int64  `tfsdk:"keep_weekly"`
	KeepMonthly types.Int64  `tfsdk:"keep_monthly"`
	Paused      types.Bool   `tfsdk:"paused"`
}

func policies(c *client.Client) objects[atlasv1.VMBackupPolicySpec, atlasv1.VMBackupPolicyStatus] {
	return objects[atlasv1.VMBackupPolicySpec, atlasv1.VMBackupPolicyStatus]{client.VMBackupPolicies(c)}
}

func (r *policyResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_backup_policy"
}

func (r *policyResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	count := func(description string) schema.Attribute {
		return schema.Int64Attribute{Optional: true, Computed: true, Default: int64default.StaticInt64(0), Description: description,
			Validators: []validator.Int64{int64validator.AtLeast(1)}}
	}
	resp.Schema = schema.Schema{
		Description: "Backs up VMs on a schedule, and deletes its expired backups. Destroying it keeps the backups.",
		Attributes: withBase(map[string]schema.Attribute{
			"selector": schema.StringAttribute{Optional: true, Computed: true, Default: stringdefault.StaticString(""),
				Description: "A label selector for VMs. By default, all VMs that belong to no tenant."},
			"schedule": schema.StringAttribute{Required: true, Validators: notEmpty,
				Description: "A cron expression in UTC unless it starts with CRON_TZ=ZONE, or an interval such as @every 6h."},
			"keep_last":    count("Keep this many of the latest backups."),
			"keep_daily":   count("Keep the latest backup of this many days."),
			"keep_weekly":  count("Keep the latest backup of this many weeks."),
			"keep_monthly": count("Keep the latest backup of this many months."),
			"paused":       schema.BoolAttribute{Optional: true, Computed: true, Default: booldefault.StaticBool(false), Description: "Neither take nor delete backups."},
		}),
	}
}

func (r *policyResource) ConfigValidators(context.Context) []resource.ConfigValidator {
	return []resource.ConfigValidator{resourcevalidator.AtLeastOneOf(
		path.MatchRoot("keep_last"), path.MatchRoot("keep_daily"), path.MatchRoot("keep_weekly"), path.MatchRoot("keep_monthly"),
	)}
}

func (m *policyModel) spec() atlasv1.VMBackupPolicySpec {
	return atlasv1.VMBackupPolicySpec{
		Selector: m.Selector.ValueString(), Schedule: m.Schedule.ValueString(), Paused: m.Paused.ValueBool(),
		Retention: atlasv1.Retention{
			Last: int(m.KeepLast.ValueInt64()), Daily: int(m.KeepDaily.ValueInt64()),
			Weekly: int(m.KeepWeekly.ValueInt64()), Monthly: int(m.KeepMonthly.ValueInt64()),
		},
	}
}

func (r *policyResource) patch(ctx context.Context, m *policyModel, old baseModel) error {
	s := m.spec()
	return policies(r.client).patch(ctx, m.ref(), m.labelPatch(old), map[string]any{
		"selector": s.Selector, "schedule": s.Schedule, "paused": s.Paused,
		"retention": map[string]int{"last": s.Retention.Last, "daily": s.Retention.Daily, "weekly": s.Retention.Weekly, "monthly": s.Retention.Monthly},
	})
}

func (r *policyResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m policyModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) {
		return
	}
	p, err := policies(r.client).ensure(ctx, m.ref(), m.allLabels(), m.spec())
	if err == nil {
		m.ID = types.StringValue(p.Metadata.UID)
		err = r.patch(ctx, &m, baseModel{}) // An adopted policy may differ from the configuration.
	}
	if !report(&resp.Diagnostics, "Failed to create backup policy "+m.Name, err) {
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}

func (r *policyResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m policyModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	p, err := policies(r.client).read(ctx, m.ref())
	if report(&resp.Diagnostics, "Failed to read backup policy "+m.Name, err) {
		return
	}
	if p == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	m.refresh(p.Metadata)
	m.Selector = types.StringValue(p.Spec.Selector)
	m.Schedule = types.StringValue(p.Spec.Schedule)
	m.KeepLast = types.Int64Value(int64(p.Spec.Retention.Last))
	m.KeepDaily = types.Int64Value(int64(p.Spec.Retention.Daily))
	m.KeepWeekly = types.Int64Value(int64(p.Spec.Retention.Weekly))
	m.KeepMonthly = types.Int64Value(int64(p.Spec.Retention.Monthly))
	m.Paused = types.BoolValue(p.Spec.Paused)
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

func (r *policyResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var m, old policyModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) || failed(&resp.Diagnostics, req.State.Get(ctx, &old)) {
		return
	}
	if !report(&resp.Diagnostics, "Failed to update backup policy "+m.Name, r.patch(ctx, &m, old.baseModel)) {
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}

func (r *policyResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m policyModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	err := policies(r.client).remove(ctx, m.ref(), func(s atlasv1.VMBackupPolicyStatus) meta.Readiness { return s.Readiness })
	report(&resp.Diagnostics, "Failed to delete backup policy "+m.Name, err)
}
