// The failover setting of a VM, and what the loss of a host would do.
import { html } from "../../lib/core.js";
import { patchSpec } from "../actions.js";
import { withQuery } from "../api.js";
import { capitalize, cli, count, sum } from "../format.js";
import { useQuery } from "../live.js";
import { Badge, Card, link, Loaded, Table, time } from "../ui.js";

const maxListed = 5;

/** @type {UI.Field} */
export const failoverField = {
  name: "failover",
  label: "Start the VM on another host if its own is lost",
  type: "checkbox",
  path: "spec.failover",
  help: "Its boot disk and all its volumes must be in shared storage pools.",
};

/**
 * @param {UI.Ref<"VirtualMachine">} target
 * @param {API.VirtualMachine} object
 * @returns {UI.DialogAction}
 */
export const setFailover = (target, object) => ({
  ...patchSpec(
    target,
    object,
    (values) => ({ failover: Boolean(values.failover) }),
    (spec) => [{ ...failoverField, value: Boolean(spec.failover) }],
  ),
  label: "Set failover",
  title: `Set the failover of ${target.name}`,
  intro: "The VM does not restart. You can also turn failover on after its host has failed.",
  equivalent: (values) => cli("set", "vm", target.name, values.failover ? "--failover" : "--failover=false"),
});

/** @param {Pick<API.VirtualMachine, "spec" | "status">} vm */
export function failoverFacts({ spec, status: { failover, sharedDisk } }) {
  const from = failover && html`From ${link("Host", failover.from)}, ${time(failover.at)}`;
  return {
    Failover: spec.failover ? "On" : sharedDisk && "Off",
    [failover?.pending ? "Failing over" : "Last failover"]: from,
  };
}

/**
 * Predicts the loss of a host.
 * @param {string} host
 */
export const useHostLoss = (host) => useQuery(withQuery("/failover-plan", { host }));

/**
 * Lists what would become of each VM of a host.
 * @param {{ host: string }} props
 */
export function HostLoss({ host }) {
  /** @typedef {{ name: string, health: UI.Health, outcome: string, details: UI.Content }} Row */
  /** @type {UI.Columns<Row>} */
  const columns = [
    ["VM", (row) => link("VirtualMachine", row.name)],
    ["Outcome", (row) => html`<${Badge} health=${row.health}>${row.outcome}<//>`],
    ["Details", (row) => row.details],
  ];
  /**
   * @param {API.HostLoss} loss
   * @returns {Row[]}
   */
  function rowsOf(loss) {
    /** @type {Row[]} */
    const rows = [];
    for (const { name, message } of loss.atRisk ?? []) {
      rows.push({ name, health: "warning", outcome: "Stays down", details: capitalize(message) });
    }
    for (const { name, destination } of loss.protected ?? []) {
      rows.push({ name, health: "healthy", outcome: "Fails over", details: html`To ${link("Host", destination)}` });
    }
    for (const name of loss.unprotected ?? []) {
      rows.push({ name, health: "idle", outcome: "Stays down", details: "Failover is off" });
    }
    return rows;
  }
  const query = useHostLoss(host);
  return html`
    <${Card} title="If this host is lost">
      <${Loaded} query=${query}
        >${(plan) => html`<${Table} columns=${columns} rows=${plan.hosts.flatMap(rowsOf)} empty="No VM is running on it." />`}<//
      >
    <//>
  `;
}

/** Says whether the region can absorb the loss of any one host. It shows nothing unless a VM asks for failover. */
export function RegionFailover() {
  const plan = useQuery("/failover-plan").data;
  if (!plan || plan.protected + plan.atRisk === 0) return null;
  const atRisk = plan.hosts.flatMap((host) => (host.atRisk ?? []).map((vm) => ({ ...vm, host: host.name })));
  const unprotected = sum(plan.hosts, (host) => host.unprotected?.length);
  const asking = `${count(plan.protected + plan.atRisk, "VM")} with failover`;
  const verdict =
    plan.atRisk > 0
      ? html`<div class="row"><${Badge} health="warning">Cannot absorb the loss of some hosts<//></div>
          <p>${plan.atRisk} of ${asking} would stay down.</p>`
      : html`<div class="row"><${Badge} health="healthy">Can absorb the loss of any one host<//></div>
          <p>${asking} would start on another host.</p>`;
  /** @param {API.VMAtRisk & { host: string }} vm */
  const item = ({ name, host, message }) => html`
    <li key=${name}>
      <span>${link("VirtualMachine", name)} on ${link("Host", host)}</span>
      <p class="clamp" title=${message}>${capitalize(message)}</p>
    </li>
  `;
  return html`
    <${Card} title="Failover">
      <ul class="feed">
        <li>
          ${verdict}
          ${unprotected > 0 && html`<p class="muted">${count(unprotected, "VM")} without failover would stay down.</p>`}
        </li>
        ${atRisk.slice(0, maxListed).map(item)}
        ${atRisk.length > maxListed && html`<li class="muted">And ${atRisk.length - maxListed} more. Each host's page lists its own.</li>`}
      </ul>
    <//>
  `;
}
