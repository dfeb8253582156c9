import { html } from "../../lib/core.js";
import { listAll } from "../api.js";
import { count, label } from "../format.js";
import { pageOf, roleName } from "../kinds.js";
import { Filters } from "../list.js";
import { useLoader } from "../live.js";
import { useParams, withParams } from "../router.js";
import { buildTopology, tenantImpact } from "../topology.js";
import { Badge, Card, Empty, healthIcons, Icon, Loaded, ObjectLink, Page, pageNumber, Pager } from "../ui.js";
import { useHostLoss } from "./failover.js";

/** @import { Group, Member } from "../topology.js" */

/**
 * A box of the graph. Its title and link default to those of its summary.
 * @typedef {{ column: number, y: number, active: boolean, summary?: API.Summary, title?: string, href?: string }} Vertex
 */

const groupsPerPage = 12;
const maxMembers = 24;
// Horizontal sizes are percentages, and vertical ones are pixels.
const box = { width: 29, height: 42, pitch: 50 };
const columnX = [0, 35.5, 71];
/** @type {Record<string, string>} */
const icons = {
  Host: "server",
  VirtualMachine: "monitor",
  Machine: "cpu",
  Node: "radio-tower",
  Tenant: "boxes",
  Stream: "workflow",
};

const useTopology = () =>
  useLoader("topology", async () => {
    const summaries = await listAll("/summaries", { kind: Object.keys(icons) });
    // Failing objects come first, then those with warnings. The others keep their order.
    /** @param {API.Summary} s */
    const urgency = (s) => Math.min(2, Object.keys(healthIcons).indexOf(s.health));
    return buildTopology(summaries.sort((a, b) => urgency(a) - urgency(b)));
  });

/**
 * Positions the boxes of the groups in three columns, and returns them with the edges between them.
 * @param {Group[]} groups
 * @param {Group} [selected]
 */
function layout(groups, selected) {
  /** @type {Vertex[]} */
  const boxes = [];
  /** @type {[from: Vertex, to: Vertex][]} */
  const edges = [];
  /** @type {Map<API.Summary, Vertex & { sources: Vertex[] }>} */
  const workloads = new Map();
  let y = 0;
  for (const group of groups) {
    const active = !selected || group === selected;
    const hidden = group.members.length - maxMembers;
    /** @type {(Partial<Member> & { title?: string, streams: API.Summary[] })[]} */
    const rows = group.members
      .slice(0, maxMembers)
      .sort((a, b) => (b.tenant?.name ?? "").localeCompare(a.tenant?.name ?? ""));
    if (hidden > 0) rows.push({ title: `${hidden} more`, streams: [] });
    const href = group.host && withParams({ host: group === selected ? "" : group.title });
    const root = {
      column: 0,
      y: y + (Math.max(0, rows.length - 1) * box.pitch) / 2,
      summary: group.host,
      title: group.title,
      href,
      active,
    };
    boxes.push(root);
    for (const { summary, title, tenant, streams } of rows) {
      const member = { column: 1, y, summary, title, active, href: title && group.host && pageOf(group.host, "vms") };
      boxes.push(member);
      edges.push([root, member]);
      for (const workload of [tenant ?? [], streams].flat()) {
        const vertex = workloads.get(workload) ?? { column: 2, y: 0, active: false, summary: workload, sources: [] };
        workloads.set(workload, vertex);
        vertex.sources.push(member);
        edges.push([member, vertex]);
      }
      y += box.pitch;
    }
    y += rows.length ? 20 : box.pitch + 20;
  }
  // Center each tenant or stream on the members that it runs on. Then move it down if it overlaps the one above.
  for (const workload of workloads.values()) {
    workload.y = (workload.sources[0].y + workload.sources[workload.sources.length - 1].y) / 2;
    workload.active = workload.sources.some((source) => source.active);
  }
  let free = 0;
  for (const workload of [...workloads.values()].sort((a, b) => a.y - b.y)) {
    workload.y = Math.max(workload.y, free);
    free = workload.y + box.pitch;
    boxes.push(workload);
  }
  return { boxes, edges, height: Math.max(y - 20, free) };
}

/** @param {Vertex} props */
function Box({ column, y, summary, active, ...overrides }) {
  const title = overrides.title ?? summary?.title ?? summary?.name;
  const href = overrides.href ?? (summary && pageOf(summary));
  const role = roleName(summary?.labels);
  const content = html`
    ${summary && html`<${Icon} name=${icons[summary.kind]} />`}
    <span
      ><strong>${title}</strong
      >${summary && html`<small>${role ?? label(summary.kind)} · ${label(summary.reason || summary.health)}</small>`}</span
    >
    ${summary && html`<${Icon} name=${healthIcons[summary.health]} />`}
  `;
  const props = {
    class: `node ${summary?.health ?? "group"} ${active ? "" : "inactive"}`,
    style: { left: `${columnX[column]}%`, top: `${y}px` },
    title,
  };
  return href ? html`<a href=${href} ...${props}>${content}</a>` : html`<div ...${props}>${content}</div>`;
}

/** @param {{ groups: Group[], selected?: Group }} props */
function Graph({ groups, selected }) {
  const { boxes, edges, height } = layout(groups, selected);
  /** @param {[Vertex, Vertex]} edge */
  const curve = ([from, to]) => {
    const x1 = columnX[from.column] + box.width;
    const y1 = from.y + box.height / 2;
    const x2 = columnX[to.column];
    const y2 = to.y + box.height / 2;
    let style = "";
    if (selected && from.active && to.active) style = "selected";
    else if (from.summary?.health === "failing") style = "failing";
    return html`<path class=${style} d="M${x1} ${y1}C${(x1 + x2) / 2} ${y1} ${(x1 + x2) / 2} ${y2} ${x2} ${y2}" />`;
  };
  /** @param {Vertex} b */
  const id = (b) => (b.summary ? pageOf(b.summary) : `${b.title}@${b.y}`);
  return html`
    <div class="padded">
      <div class="graph-headings">
        <h2>Hosts</h2>
        <h2>VMs, machines and nodes</h2>
        <h2>Tenants and streams</h2>
      </div>
      <div class="graph" style=${{ height: `${height}px` }}>
        <svg class="edges" viewBox="0 0 100 ${height}" preserveAspectRatio="none" aria-hidden="true">
          ${edges.map(curve)}
        </svg>
        ${boxes.map((b) => html`<${Box} key=${id(b)} ...${b} />`)}
      </div>
    </div>
  `;
}

/** @param {{ groups: Group[], group: Group }} props */
function Impact({ groups, group }) {
  /** @param {API.Summary[]} list */
  const links = (list) => list.slice(0, 30).map((s, i) => html`${i > 0 && ", "}<${ObjectLink} to=${s} />`);
  /**
   * @param {UI.Health} health
   * @param {string} title
   * @param {UI.Content} content
   */
  const item = (health, title, content) =>
    html`<li>
      <div class="row"><${Badge} health=${health}>${title}<//><span>${content}</span></div>
    </li>`;
  const running = group.members.filter((m) => m.summary.health !== "idle");
  const protectedVMs = useHostLoss(group.title).data?.hosts[0]?.protected ?? [];
  const moving = running.filter((m) => protectedVMs.some(({ name }) => name === m.summary.name));
  const down = running.filter((m) => !moving.includes(m));
  const streams = down.flatMap((m) => m.streams).filter((s) => s.health !== "idle");
  return html`
    <${Card}
      title="If ${group.title} goes down"
      actions=${html`<a href=${pageOf({ kind: "Host", name: group.title })}>Open the host</a>`}
    >
      <ul class="feed">
        ${running.length === 0 && item("healthy", "No impact", "No VM is running on it.")}
        ${down.length > 0 && item("failing", `${count(down.length, "VM")} down`, links(down.map((m) => m.summary)))}
        ${moving.length > 0 && item("warning", `${count(moving.length, "VM")} restarted elsewhere`, links(moving.map((m) => m.summary)))}
        ${tenantImpact(groups, group).map((t) => item(t.health, "Tenant", html`<${ObjectLink} to=${t.tenant} /> ${t.text}`))}
        ${streams.length > 0 && item("failing", `${count(streams.length, "stream")} down`, links(streams))}
      </ul>
    <//>
  `;
}

export function TopologyPage() {
  const params = useParams();
  const page = pageNumber(params);
  const query = useTopology();
  const text = (params.q ?? "").toLowerCase();
  /** @param {Group} group */
  function matches({ title, members }) {
    const objects = members.flatMap((m) => [m.summary, m.tenant ?? [], m.streams].flat());
    const names = [title, ...objects.map((s) => s.title ?? s.name)];
    return names.some((name) => name.toLowerCase().includes(text));
  }
  return html`
    <${Page} title="Topology" description="What runs where. Select a host to see what is affected if it goes down.">
      <${Loaded} query=${query}>
        ${(groups) => {
          const selected = groups.find((g) => g.host && g.title === params.host);
          const found = groups.filter(matches);
          const shown = found.slice((page - 1) * groupsPerPage, page * groupsPerPage);
          const empty = groups.length ? "Nothing matches this filter." : "There are no hosts, tenants or nodes yet.";
          return html`
            <${Filters}
              fields=${[{ name: "q", label: "Filter", type: "search", placeholder: "Host, VM, tenant or stream" }]}
            />
            ${selected && html`<${Impact} groups=${groups} group=${selected} />`}
            <${Card}>
              ${shown.length ? html`<${Graph} groups=${shown} selected=${selected} />` : html`<${Empty}>${empty}<//>`}
            <//>
            <${Pager} page=${page} size=${groupsPerPage} total=${found.length} />
          `;
        }}
      <//>
    <//>
  `;
}
