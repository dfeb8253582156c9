import { html } from "../../lib/core.js";
import { api, path, withQuery } from "../api.js";
import { Actions } from "../form.js";
import { cli, duration, label } from "../format.js";
import { conditionOf } from "../kinds.js";
import { ObjectList } from "../list.js";
import { useQuery } from "../live.js";
import { Log } from "../log.js";
import { Badge, Card, Facts, link, Notice, Steps, Table, time } from "../ui.js";

const phases = ["preparing", "planning", "checking", "applying", "saving", "done"];

/** @param {API.ApplyStatus} apply */
const isActive = (apply) => ["queued", "running"].includes(apply.result);

/** @param {API.PlanSummary} plan */
const planSummary = ({ add, change, destroy }) => `${add} to add, ${change} to change, ${destroy} to destroy`;

/**
 * @param {string} tenant
 * @param {API.ApplyStatus} apply
 */
const approve = (tenant, apply) => ({
  label: "Approve plan",
  primary: true,
  danger: html`These resources will be destroyed or replaced, and their data will be lost:
    <ul>
      ${apply.blocked?.map((address) => html`<li><code>${address}</code></li>`)}
    </ul>`,
  confirm: tenant,
  submit: () => api.post(path("/tenants/{name}/applies", tenant), { approve: apply.planId }),
  equivalent: () => cli("approve", tenant, apply.planId),
  done: "The plan is approved.",
});

/**
 * @param {string | undefined} tenant
 * @param {API.ApplyStatus} apply
 */
const cancel = (tenant, apply) =>
  isActive(apply) && {
    label: "Cancel apply",
    danger: "Finished steps are not undone. The tenant waits until you start another apply or change it.",
    submit: () => api.delete(path("/tenants/{name}/applies/{id}", tenant, apply.id)),
    equivalent: () => cli("cancel", "apply", apply.id, { tenant }),
  };

/** @param {string} tenant */
const retry = (tenant) => ({
  label: "Retry now",
  visible: true,
  run: () => api.post(path("/tenants/{name}/applies", tenant), {}),
  done: "An apply was requested.",
});

/**
 * @param {string} tenant
 * @returns {UI.DialogAction}
 */
const plan = (tenant) => ({
  label: "Plan",
  intro: "Compares the tenant with its machines, and changes nothing. This can take a few minutes.",
  equivalent: () => cli("plan", tenant),
  async submit(_, { signal }) {
    const { summary, changes } = await api.post(path("/tenants/{name}/plan", tenant), undefined, { signal });
    /** @param {API.PlanAttribute} a */
    const attribute = (a) => html`<div class="muted">${a.name}: ${a.before} → ${a.after}</div>`;
    /** @type {UI.Columns<API.PlanChange>} */
    const columns = [
      ["Resource", (c) => html`<code>${c.address}</code>${c.attributes?.map(attribute)}`],
      ["Action", (c) => (c.blocked ? html`<${Badge} health="failing">${c.action}, needs approval<//>` : c.action)],
    ];
    return html`<p>${planSummary(summary)}.</p>
      <${Card}><${Table} columns=${columns} rows=${changes ?? []} empty="Nothing would change." /><//>`;
  },
});

/** @param {{ tenant?: string, apply: API.ApplyStatus, title: string, actions?: UI.Content }} props */
function Progress({ tenant, apply, title, actions }) {
  /** @type {Record<string, UI.Health>} */
  const health = { pending: "idle", running: "progressing", done: "healthy", failed: "failing" };
  /** @type {UI.Columns<API.ApplyResource>} */
  const columns = [
    ["Resource", (r) => html`<code>${r.address}</code>`],
    ["Action", (r) => r.action],
    ["State", (r) => html`<${Badge} health=${health[r.state]}>${label(r.state)}<//>`],
    ["Duration", ({ seconds = 0 }) => seconds > 0 && duration(seconds)],
  ];
  const { resources = [] } = apply;
  const facts = {
    Apply: link("Apply", apply.id, tenant),
    Result: isActive(apply)
      ? html`<${Steps} steps=${phases.map(label)} current=${phases.indexOf(apply.phase ?? "")} />`
      : label(apply.result),
    Trigger: apply.trigger,
    Started: html`${time(apply.startedAt)}, for ${duration(apply.seconds)}`,
    Plan: planSummary(apply.plan),
    "Needs approval": apply.blocked?.join(", "),
    "Approved by": apply.approvedBy,
  };
  return html`
    <${Card} title=${title} actions=${actions}>
      <${Facts} of=${facts} />
      ${apply.error && html`<${Notice}>${apply.error}<//>`}
      ${resources.length > 0 && html`<${Table} columns=${columns} rows=${resources} />`}
    <//>
    <${Log} url=${path("/tenants/{name}/applies/{id}/log", tenant, apply.id)} />
  `;
}

/**
 * Returns the action that the latest apply calls for, if any.
 * @param {string} tenant
 * @param {API.ApplyStatus} apply
 * @param {boolean} tenantBlocked
 */
function nextAction(tenant, apply, tenantBlocked) {
  if (isActive(apply)) return cancel(tenant, apply);
  if (apply.result === "blocked") return tenantBlocked && approve(tenant, apply);
  return apply.result !== "succeeded" && retry(tenant);
}

/**
 * The applies tab of a tenant.
 * @param {UI.TabProps<"Tenant">} props
 */
export function Applies({ target: { name: tenant }, object }) {
  const latest = useQuery(withQuery(path("/tenants/{name}/applies", tenant), { limit: 1 })).data?.items[0]?.status;
  const blocked = conditionOf(object, "Blocked")?.status === "True";
  const next = latest && nextAction(tenant, latest, blocked);
  const actions = html`<${Actions} of=${[{ ...plan(tenant), visible: true }, next]} />`;
  return html`
    ${
      latest
        ? html`<${Progress} tenant=${tenant} apply=${latest} title="Latest apply" actions=${actions} />`
        : html`<div class="row">${actions}</div>`
    }
    <${ObjectList}
      kind="Apply"
      filter=${{ parent: tenant }}
      empty="The first apply starts once the tenant has a control plane."
    />
  `;
}

/** @type {UI.View<"Apply">} */
export const applyView = {
  Overview: ({ target, object }) =>
    html`<${Progress} tenant=${target.parent} apply=${object.status} title="Progress" />`,
  listActions: () => [],
  actions: (target, apply) => [cancel(target.parent, apply.status)],
  bulk: [],
  deletion: () => null,
};
