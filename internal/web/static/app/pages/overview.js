import { html } from "../../lib/core.js";
import { listAll, withQuery } from "../api.js";
import { capitalize, label, total } from "../format.js";
import { kinds, labels, summaries } from "../kinds.js";
import { kindAndParent } from "../list.js";
import { useLoader, useQuery } from "../live.js";
import { remedy } from "../remedies.js";
import { Badge, Bar, Card, Empty, healthValues, Loaded, Notice, ObjectLink, Page, Status, time } from "../ui.js";
import { DifferencesNotice } from "./differences.js";
import { RegionFailover } from "./failover.js";
import { FirstSteps } from "./first-steps.js";
import { AvailableCapacity } from "./hosts.js";

// A tenant already reports the problems of these kinds.
const coveredByTenant = ["Apply", "ConfigPatch", "NodeGroup"];

const overviewKinds = () => Object.keys(kinds).filter((kind) => !coveredByTenant.includes(kind));

/** @param {{ kind: string, counts?: Record<string, number> }} props */
function Tile({ kind, counts = {} }) {
  const present = healthValues.filter((health) => counts[health]);
  return html`
    <a class="card tile" href="/ui/${kinds[kind].plural}">
      <span class="muted">${kinds[kind].title}</span>
      <strong>${total(counts).toLocaleString("en")}</strong>
      <span class="row"
        >${present.map((health) => html`<${Badge} health=${health}>${counts[health]} ${health}<//>`)}</span
      >
    </a>
  `;
}

/**
 * A card that lists the summaries matching `params`.
 * @param {object} props
 * @param {string} props.title
 * @param {UI.SummaryParams & { limit: number }} props.params
 * @param {UI.Content} props.empty
 * @param {UI.SummaryParams} props.more The search that "View all" opens.
 * @param {(summary: API.Summary) => UI.Content} [props.children] Adds details to each summary.
 */
function Feed({ title, params, empty, more, children }) {
  const query = useQuery(summaries({ kind: overviewKinds(), ...params }));
  const all = (query.data?.total ?? 0) > params.limit && html`<a href=${withQuery("/ui/search", more)}>View all</a>`;
  /** @param {API.Summary} summary */
  const item = (summary) => html`
    <li key="${summary.kind}/${summary.parent}/${summary.name}">
      <div class="row">
        <${ObjectLink} to=${summary} /><span class="muted">${kindAndParent(summary)}</span><${Status} of=${summary} />
        <span class="muted end">${time(params.sort === "updated" ? summary.updatedAt : summary.since)}</span>
      </div>
      ${children?.(summary)}
    </li>
  `;
  return html`
    <${Card} title=${title} actions=${all}>
      <${Loaded} query=${query}
        >${({ items }) =>
          items.length
            ? html`<ul class="feed">
                ${items.map(item)}
              </ul>`
            : html`<${Empty}>${empty}<//>`}<//
      >
    <//>
  `;
}

/** @param {API.Summary} summary */
const message = (summary) =>
  summary.message && html`<p class="clamp" title=${summary.message}>${capitalize(summary.message)}</p>`;

/** @param {API.Summary} summary */
function problem(summary) {
  const { advice, text, href } = remedy(summary);
  return html`${message(summary)}
    <p><span class="muted">${advice}</span> <a href=${href}>${text}</a></p>`;
}

/** @param {API.Summary} summary */
const work = (summary) =>
  html`${message(summary)}${Boolean(summary.total) && html`<${Bar} name="Progress" value=${summary.done} max=${summary.total} />`}`;

/** @param {API.ComponentStatus} component */
function serverProblem({ name, message }) {
  const details = html`<a class="button" href="/ui/status">Server status</a>`;
  return html`<${Notice} action=${details}><strong>Server: ${label(name)}.</strong> ${message}<//>`;
}

export function OverviewPage() {
  const query = useQuery(summaries({ limit: 1 }));
  const hosts = useLoader("/hosts", listAll).data ?? [];
  const assigned = useQuery(summaries({ kind: "Machine", labelSelector: labels.tenant, limit: 1 })).data?.total;
  const failing = useQuery("/status", { poll: 15000 }).data?.components?.filter((c) => c.status !== "ok") ?? [];
  const attention = { health: "failing,warning", sort: "health" };
  const recentKinds = overviewKinds().filter((k) => kinds[k].readRole === "view" && k !== "Provider");
  return html`
    <${Page} title="Overview" description="What differs from the desired state, why, and what to do about it.">
      ${failing.map(serverProblem)}
      <${Loaded} query=${query}>
        ${({ counts }) => html`
          <${DifferencesNotice} total=${total(counts.Difference)} />
          <${FirstSteps} counts=${counts} />
          <div class="tiles">
            ${["Tenant", "Machine", "Host", "VirtualMachine", "Stream", "Node"].map((kind) => html`<${Tile} kind=${kind} counts=${counts[kind]} />`)}
          </div>
          <div class="split">
            <div class="stack">
              <${Feed}
                title="Needs attention"
                params=${{ attention: true, sort: "health", limit: 15 }}
                more=${attention}
                empty=${html`<${Badge} health="healthy">Nothing needs attention<//>`}
                >${problem}<//
              >
              <${Feed}
                title="In progress"
                params=${{ health: "progressing", limit: 10 }}
                more=${{ health: "progressing" }}
                empty="Nothing is in progress."
                >${work}<//
              >
            </div>
            <div class="stack">
              <${Card} title="Capacity">
                <div class="padded">
                  <${AvailableCapacity} hosts=${hosts} />
                  <${Bar} name="Machines in use" format=${String} value=${assigned} max=${total(counts.Machine)} />
                </div>
              <//>
              <${RegionFailover} />
              <${Feed}
                title="Recent changes"
                params=${{ kind: recentKinds, sort: "updated", limit: 8 }}
                more=${{ sort: "updated" }}
                empty="Nothing has changed yet."
              />
            </div>
          </div>
        `}
      <//>
    <//>
  `;
}
