// Derives the topology, and the impact of losing a host, from summaries.
import { count, groupBy } from "./format.js";
import { labels } from "./kinds.js";

/**
 * Returns the groups of a topology. Each has a `title`, a `host` if it is one, and `members`: its
 * VMs, machines or nodes. Each member has a `summary`, and the `tenant` and `streams` that run on it.
 */
export function buildTopology(summaries) {
  const all = Object.fromEntries(groupBy(summaries, (s) => s.kind));
  const { Host = [], VirtualMachine = [], Machine = [], Tenant = [], Node = [], Stream = [] } = all;
  const tenants = new Map(Tenant.map((s) => [s.name, s]));
  const streams = groupBy(Stream, (s) => s.parent);
  const member = (summary) => ({
    summary,
    tenant: tenants.get(summary.labels?.[labels.tenant]),
    streams: streams.get(summary.kind === "Node" ? summary.name : summary.node) ?? [],
  });
  const enrolled = new Set(VirtualMachine.map((s) => s.node));
  const hostNames = new Set(Host.map((s) => s.name));
  const vms = groupBy(VirtualMachine, (s) => (hostNames.has(s.host) ? s.host : ""));
  return [
    ...Host.map((host) => ({ title: host.name, host, members: vms.get(host.name) ?? [] })),
    { title: "No host", members: vms.get("") ?? [] },
    { title: "Other machines", members: Machine.filter((s) => s.parent && s.labels?.[labels.provider] !== "atlas") },
    { title: "Other nodes", members: Node.filter((s) => !enrolled.has(s.name)) },
  ]
    .filter((group) => group.host || group.members.length > 0)
    .map((group) => ({ ...group, members: group.members.map(member) }));
}

const isControlPlane = (m) => m.summary.labels[labels.role] === "controlplane";

/** Describes what each tenant loses if the host of `group` goes down. */
export function tenantImpact(groups, group) {
  const everywhere = groups.flatMap((g) => g.members);
  const tenants = new Set(group.members.map((m) => m.tenant).filter(Boolean));
  return [...tenants].map((tenant) => {
    const members = everywhere.filter((m) => m.tenant === tenant);
    const controlPlanes = members.filter(isControlPlane);
    const workers = members.filter((m) => !isControlPlane(m));
    const lost = (list) => list.filter((m) => group.members.includes(m)).length;
    const remaining = controlPlanes.filter(
      (m) => !group.members.includes(m) && !["failing", "idle"].includes(m.summary.health),
    );
    const quorum = remaining.length > controlPlanes.length / 2;
    const loss = (list, noun) => (lost(list) > 0 ? [`${lost(list)} of ${count(list.length, noun)}`] : []);
    const losses = [...loss(controlPlanes, "control plane"), ...loss(workers, "worker")];
    const outcome = quorum
      ? "etcd keeps its quorum, and the API stays up unless its endpoint is on this host"
      : "etcd has no quorum, so the Kubernetes API is down";
    return { tenant, health: quorum ? "warning" : "failing", text: `loses ${losses.join(" and ")}; ${outcome}` };
  });
}
