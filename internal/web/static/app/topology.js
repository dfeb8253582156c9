// Derives the topology, and the impact of losing a host, from summaries.
import { count } from "./format.js";
import { labels } from "./kinds.js";

/**
 * A VM, machine or node, with the tenant and streams that run on it.
 * @typedef {{ summary: API.Summary, tenant?: API.Summary, streams: API.Summary[] }} Member
 */

/**
 * A host with its VMs, or a set of members that have no host.
 * @typedef {{ title: string, host?: API.Summary, members: Member[] }} Group
 */

/**
 * @param {API.Summary[]} summaries
 * @returns {Group[]}
 */
export function buildTopology(summaries) {
  const all = Object.groupBy(summaries, (s) => s.kind);
  const { Host = [], VirtualMachine = [], Machine = [], Tenant = [], Node = [], Stream = [] } = all;
  const tenants = new Map(Tenant.map((s) => [s.name, s]));
  const streams = Map.groupBy(Stream, (s) => s.parent);
  /** @param {API.Summary} summary */
  const member = (summary) => ({
    summary,
    tenant: tenants.get(summary.labels?.[labels.tenant] ?? ""),
    streams: streams.get(summary.kind === "Node" ? summary.name : summary.node) ?? [],
  });
  const enrolled = new Set(VirtualMachine.map((s) => s.node));
  const hostNames = new Set(Host.map((s) => s.name));
  const vms = Map.groupBy(VirtualMachine, (s) => (s.host && hostNames.has(s.host) ? s.host : ""));
  return [
    ...Host.map((host) => ({ title: host.name, host, members: vms.get(host.name) ?? [] })),
    { title: "No host", members: vms.get("") ?? [] },
    { title: "Other machines", members: Machine.filter((s) => s.parent && s.labels?.[labels.provider] !== "atlas") },
    { title: "Other nodes", members: Node.filter((s) => !enrolled.has(s.name)) },
  ]
    .filter((group) => "host" in group || group.members.length > 0)
    .map((group) => ({ ...group, members: group.members.map(member) }));
}

/** @param {Member} m */
const isControlPlane = (m) => m.summary.labels?.[labels.role] === "controlplane";

/**
 * Describes what each tenant loses if the host of `group` goes down.
 * @param {Group[]} groups
 * @param {Group} group
 * @returns {{ tenant: API.Summary, health: UI.Health, text: string }[]}
 */
export function tenantImpact(groups, group) {
  const everywhere = groups.flatMap((g) => g.members);
  const tenants = new Set(group.members.flatMap((m) => m.tenant ?? []));
  return [...tenants].map((tenant) => {
    const members = everywhere.filter((m) => m.tenant === tenant);
    const controlPlanes = members.filter(isControlPlane);
    const workers = members.filter((m) => !isControlPlane(m));
    /** @param {Member[]} list */
    const lost = (list) => list.filter((m) => group.members.includes(m)).length;
    const remaining = controlPlanes.filter(
      (m) => !group.members.includes(m) && !["failing", "idle"].includes(m.summary.health),
    );
    const quorum = remaining.length > controlPlanes.length / 2;
    /**
     * @param {Member[]} list
     * @param {string} noun
     */
    const loss = (list, noun) => (lost(list) > 0 ? [`${lost(list)} of ${count(list.length, noun)}`] : []);
    const losses = [...loss(controlPlanes, "control plane"), ...loss(workers, "worker")];
    const outcome = quorum
      ? "etcd keeps its quorum, and the API stays up unless its endpoint is on this host"
      : "etcd has no quorum, so the Kubernetes API is down";
    return { tenant, health: quorum ? "warning" : "failing", text: `loses ${losses.join(" and ")}; ${outcome}` };
  });
}
