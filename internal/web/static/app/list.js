import { html, useState } from "../lib/core.js";
import { displayName } from "./bulk.js";
import { ActionButton, Field } from "./form.js";
import { bytes, label, mebibytes, number, percent, sum } from "./format.js";
import { isSettled, kinds, summaries } from "./kinds.js";
import { useQuery } from "./live.js";
import { setFilters, useParams } from "./router.js";
import { Card, healthIcons, link, Loaded, ObjectLink, pageNumber, Pager, Status, Table, Time } from "./ui.js";

const pageSize = 50;

// These server-defined columns are hidden. They would repeat the Name and Status columns or a host's capacity bars.
const replacedColumns = [
  "NAME",
  "READY",
  "STATE",
  "PHASE",
  "RESULT",
  "REASON",
  "MESSAGE",
  "MEMORY-MIB",
  "MEMORY-USED",
  "DISK-MIB",
  "DISK-USED",
];

/** @type {Partial<Record<NonNullable<API.Column["format"]>, (n: number) => string>>} */
const numberFormats = { sum: String, length: bytes, bytes, mebibytes, millicores: (n) => number(n / 1000) };

/**
 * @param {API.Column} column
 * @param {string} text
 */
function cell({ name, format, default: fallback }, text) {
  if (format === "bool") return /^true$/i.test(text) ? "Yes" : "No";
  if (!text.trim()) return html`<span class="muted">${fallback && !fallback.startsWith("<") ? fallback : "–"}</span>`;
  if (format === "age" || format === "time") return html`<${Time} value=${text} age=${format === "age"} />`;
  const total = sum(text.trim().split(/\s+/), Number);
  const formatNumber = format && numberFormats[format];
  if (formatNumber && !Number.isNaN(total)) return formatNumber(total);

  const kind = { HOST: "Host", TENANT: "Tenant", NODE: "Node", VM: "VirtualMachine", ROLLOUT: "Rollout" }[name];
  return kind ? link(kind, text) : text;
}

/** @param {API.Summary} summary */
export function kindAndParent({ kind, parent }) {
  if (!parent) return label(kind);
  return `${label(kind)} ${kind === "Stream" ? "on" : "of"} ${parent}`;
}

/** @typedef {{ list: API.SummaryList, omit: UI.Maybe<string>[], empty: string }} TableProps */
/** @typedef {(selected: API.Summary[]) => UI.Action[]} BulkActions */

/** @param {TableProps & { checkbox?(summary: API.Summary): UI.Content }} props */
function SummaryTable({ list, omit, empty, checkbox }) {
  /** @param {API.Summary} s */
  const cause = (s) => !isSettled(s) && s.message && html`<div class="cause" title=${s.message}>${s.message}</div>`;
  /** @param {API.Summary} summary */
  const progress = ({ health, done = 0, total = 0 }) =>
    health === "progressing" && total > 0 && ` ${percent(done, total)}`;
  const hidden = [...replacedColumns, ...omit];
  /**
   * @param {API.Column} column
   * @param {number} i
   * @returns {UI.Column<API.Summary> | null}
   */
  function serverColumn(column, i) {
    if (column.wide || hidden.includes(column.name)) return null;
    return [label(column.name), (s) => cell(column, s.cells?.[i] ?? "")];
  }
  /** @type {UI.Columns<API.Summary>} */
  const columns = [
    ["Name", (s) => html`${checkbox?.(s)}<${ObjectLink} to=${s} />`],
    !list.columns && ["Kind", kindAndParent],
    ["Status", (s) => html`<${Status} of=${s} />${progress(s)}${cause(s)}`],
    ...(list.columns ?? []).map(serverColumn),
  ];
  return html`<${Table}
    columns=${columns}
    rows=${list.items}
    rowKey=${(s) => `${s.kind}/${s.parent}/${s.name}`}
    empty=${empty}
  />`;
}

/**
 * A table with actions on the selected rows. Only visible rows count as selected.
 * @param {TableProps & { bulk?: BulkActions }} props
 */
function SelectableTable({ bulk, ...table }) {
  const [keys, setKeys] = useState(/** @type {string[]} */ ([]));
  /** @param {API.Summary} s */
  const keyOf = (s) => `${s.parent}/${s.name}/${s.createdAt}`;
  /** @param {API.Summary[]} summaries */
  const select = (summaries) => setKeys(summaries.map(keyOf));
  const { items } = table.list;
  const selected = items.filter((s) => keys.includes(keyOf(s)));
  const actions = bulk?.(selected) ?? [];
  if (actions.length === 0 || items.length === 0) return html`<${SummaryTable} ...${table} />`;
  const all = selected.length === items.length;
  const none = selected.length === 0;
  /** @param {API.Summary} s */
  const checkbox = (s) =>
    html`<input
      type="checkbox"
      aria-label="Select ${displayName(s)}"
      checked=${selected.includes(s)}
      onChange=${(e) => select(e.currentTarget.checked ? [...selected, s] : selected.filter((other) => other !== s))}
    />`;
  return html`
    <header class="selection">
      <div class="row">
        <label
          ><input
            type="checkbox"
            checked=${all}
            indeterminate=${!all && !none}
            onChange=${() => select(all ? [] : items)}
          />Select all on this page</label
        >
        <span class="muted" role="status">${!none && `${selected.length} selected`}</span>
      </div>
      <div class="row" role="group" aria-label="Actions on the selection">
        ${actions.map((action) => html`<${ActionButton} key=${action.label} small disabled=${none} action=${action} />`)}
      </div>
    </header>
    <${SummaryTable} ...${table} checkbox=${checkbox} />
  `;
}

/**
 * @param {string | undefined} kind
 * @param {UI.SummaryParams} filter
 * @param {UI.SummaryParams} params
 */
function listQuery(kind, filter, params) {
  return summaries({ kind, table: Boolean(kind), ...filter, ...params });
}

/**
 * Returns the columns that a filter makes the same in every row.
 * @param {string | undefined} kind
 * @param {UI.SummaryParams} filter
 */
function redundantColumns(kind, filter) {
  const parentColumn = kind && kinds[kind].parent?.toUpperCase();
  return [filter.parent && parentColumn, filter.host && "HOST"];
}

/**
 * The objects of a kind, or of all kinds, with filters and pages that are kept in the URL.
 * @param {{ kind?: string, filter?: UI.SummaryParams, empty?: string, Below?: UI.View["BelowList"], bulk?: BulkActions }} props
 */
export function ObjectList({ kind, filter = {}, empty, Below, bulk }) {
  const params = useParams();
  const { q, health, labelSelector, sort } = params;
  const page = pageNumber(params);
  const range = { limit: pageSize, offset: (page - 1) * pageSize };
  const query = useQuery(listQuery(kind, filter, { q, health, labelSelector, ...(sort && { sort }), ...range }), {
    keep: true,
  });
  /** @param {string} health */
  const total = (health) =>
    sum(Object.values(query.data?.counts ?? {}), (counts) => sum(health.split(","), (h) => counts[h]));
  /** @type {Record<string, string>} */
  const healthOptions = { "": "Any" };
  for (const h of ["failing,warning", ...Object.keys(healthIcons)]) {
    healthOptions[h] = `${h.includes(",") ? "Needs attention" : label(h)} (${total(h)})`;
  }
  /** @type {UI.Field<keyof UI.SummaryParams>[]} */
  const fields = [
    {
      name: "q",
      label: "Filter",
      type: "search",
      placeholder: "Name, address or label",
      attributes: { maxlength: 200 },
    },
    { name: "labelSelector", label: "Label selector", placeholder: "key=value" },
    { name: "health", label: "Health", options: healthOptions },
    {
      name: "sort",
      label: "Sort by",
      options: { "": "Default", health: "Health", created: "Newest", updated: "Last changed" },
    },
  ];
  const filtered = q || health || labelSelector || page > 1;
  return html`
    <${Filters} fields=${fields} error=${query.error} />
    ${
      !query.error?.causes?.length &&
      html`
        <${Loaded} query=${query}>
          ${(list) => html`
            <${Card}
              ><${SelectableTable}
                key=${JSON.stringify(params)}
                bulk=${bulk}
                list=${list}
                omit=${redundantColumns(kind, filter)}
                empty=${filtered ? "Nothing matches these filters." : (empty ?? "None yet.")}
            /><//>
            ${Below && html`<${Below} names=${list.items.map((s) => s.name)} />`}
            <${Pager} page=${page} size=${pageSize} total=${list.total} />
          `}
        <//>
      `
    }
  `;
}

/**
 * Inputs for the query parameters that `fields` name.
 * @param {{ fields: UI.Field[], error?: UI.Failure }} props
 */
export function Filters({ fields, error }) {
  const params = useParams();
  return html`
    <div class="filters" role="group" aria-label="Filters">
      ${fields.map(
        (field) => html`
          <${Field}
            field=${field}
            value=${params[field.name] ?? field.value}
            error=${error?.causes?.find((cause) => cause.field?.startsWith(field.name))?.message}
            onChange=${(value) => setFilters({ [field.name]: String(value) })}
          />
        `,
      )}
    </div>
  `;
}

/**
 * A card with the first objects of a list.
 * @param {object} props
 * @param {string} props.title
 * @param {string} props.kind
 * @param {UI.SummaryParams} props.filter
 * @param {UI.Content} [props.actions]
 * @param {string} props.more The URL of the whole list.
 * @param {string} [props.empty]
 */
export function ObjectCard({ title, kind, filter, actions, more, empty = "None." }) {
  const query = useQuery(listQuery(kind, filter, { limit: 20 }));
  const total = query.data?.total ?? 0;
  const all = total > 20 && html`<a href=${more}>View all ${total}</a>`;
  return html`
    <${Card} title=${title} actions=${[all, actions]}>
      <${Loaded} query=${query}
        >${(list) => html`<${SummaryTable} list=${list} omit=${redundantColumns(kind, filter)} empty=${empty} />`}<//
      >
    <//>
  `;
}
