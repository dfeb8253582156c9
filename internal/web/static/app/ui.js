// Presentational components. All text is rendered as text nodes, never as HTML.
import { h, html, icons, structuredPatch, useEffect, useRef, useState } from "../lib/core.js";
import { capitalize, duration, label, percent } from "./format.js";
import { pageOf } from "./kinds.js";
import { connected } from "./live.js";
import { withParams } from "./router.js";
import { createStore, toast } from "./store.js";

/**
 * Returns a ref for an element that the caller always renders. Effects and event handlers run after the
 * element is mounted, so the type omits null.
 * @template {HTMLElement} [E=HTMLElement]
 * @returns {{ current: E }}
 */
export function useElement() {
  return useRef(/** @type {never} */ (null));
}

/** @param {{ name: string }} props */
export const Icon = ({ name }) =>
  html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
    ${icons[name].map(([tag, props]) => h(tag, props))}
  </svg>`;

/**
 * The icon of each health value, most urgent first.
 * @type {Record<UI.Health, string>}
 */
export const healthIcons = {
  failing: "circle-exclamation-point",
  warning: "triangle-exclamation-point",
  progressing: "loader-circle",
  healthy: "circle-check",
  idle: "circle-minus",
};

export const healthValues = /** @type {UI.Health[]} */ (Object.keys(healthIcons));

/** @param {{ health: UI.Health, children?: UI.Content }} props */
export const Badge = ({ health, children }) =>
  html`<span class="badge ${health}"><${Icon} name=${healthIcons[health]} />${children ?? label(health)}</span>`;

/**
 * The health of a summary, labeled with its reason.
 * @param {{ of: Pick<API.Summary, "health" | "reason"> }} props
 */
export const Status = ({ of }) =>
  html`<${Badge} health=${of.health}>${label(of.reason || (of.health === "healthy" ? "ready" : of.health))}<//>`;

/** @param {{ to: UI.Ref, tab?: string }} props */
export const ObjectLink = ({ to, tab }) =>
  to.name ? html`<a href=${pageOf(to, tab)}>${to.title || to.name}</a>` : null;

/**
 * @param {string} kind
 * @param {string} [name]
 * @param {string} [parent]
 */
export const link = (kind, name, parent) => name && html`<${ObjectLink} to=${{ kind, name, parent }} />`;

const clock = createStore(Date.now());
setInterval(() => {
  if (!document.hidden) clock.set(Date.now());
}, 5000);

/**
 * A time relative to now. With `age`, it omits "ago".
 * @param {{ value: string, age?: boolean }} props
 */
export function Time({ value, age }) {
  clock.use();
  const date = new Date(value);
  const ms = date.getTime();
  // An unset time is either missing or Go's zero time, which is before 1970.
  if (Number.isNaN(ms) || ms <= 0) return null;
  const seconds = (Date.now() - ms) / 1000;
  const relative = seconds < -60 ? `in ${duration(-seconds)}` : `${duration(seconds)} ago`;
  const text = age ? duration(seconds) : relative;
  return html`<time datetime=${value} title=${date.toLocaleString()}>${text}</time>`;
}

/** @param {string | null} [value] */
export const time = (value) => value && html`<${Time} value=${value} />`;

/**
 * @param {object} props
 * @param {string} props.title
 * @param {UI.Content} [props.status]
 * @param {string[][]} [props.crumbs] Pairs of a text and a URL.
 * @param {UI.Content} [props.description]
 * @param {UI.Content} [props.actions]
 * @param {UI.Content} props.children
 */
export function Page({ title, status, crumbs = [], description, actions, children }) {
  useEffect(() => {
    document.title = `${title} · Freehold`;
  }, [title]);
  const trail = crumbs.map(([text, href]) => html`<a href=${href}>${text}</a>`);
  return html`
    <header class="page-header">
      <div>
        ${crumbs.length > 0 && html`<nav class="crumbs" aria-label="Breadcrumbs">${trail}</nav>`}
        <div class="row">
          <h1>${title}</h1>
          ${status}
        </div>
        ${description && html`<p class="muted">${description}</p>`}
      </div>
      <div class="row">${actions}</div>
    </header>
    ${children}
  `;
}

/** @param {{ title?: UI.Content, actions?: UI.Content, children: UI.Content }} props */
export const Card = ({ title, actions, children }) => html`
  <section class="card">
    ${
      title &&
      html`<header>
        <h2>${title}</h2>
        <div class="row">${actions}</div>
      </header>`
    }
    ${children}
  </section>
`;

/** @param {{ children: UI.Content }} props */
export const Empty = ({ children }) => html`<div class="empty">${children}</div>`;

/** @param {{ health?: UI.Health, action?: UI.Content, children: UI.Content }} props */
export const Notice = ({ health = "failing", action, children }) => html`
  <div class="notice ${health}" role=${health === "failing" ? "alert" : "status"}>
    <${Icon} name=${healthIcons[health]} />
    <div>${children}</div>
    ${action}
  </div>
`;

/**
 * Renders `children(data)` for the result of useQuery, and its error unless the connection is lost.
 * @template T
 * @param {{ query: UI.Query<T>, children: (data: T) => UI.Content }} props
 */
export function Loaded({ query: { data, error }, children }) {
  const online = connected.use();
  // While offline, a banner already explains why the data is stale.
  const showError = online || data === undefined;
  return html`
    ${error && showError && html`<${Notice}>${capitalize(error.message)}<//>`}
    ${data === undefined ? !error && html`<div class="empty loading">Loading…</div>` : children(data)}
  `;
}

/**
 * A table. Falsy columns are skipped.
 * @template Row
 * @param {{ columns: UI.Columns<NoInfer<Row>>, rows: Row[], rowKey?(row: Row): unknown, empty?: UI.Content }} props
 */
export function Table({ columns, rows, rowKey, empty }) {
  if (rows.length === 0) return html`<${Empty}>${empty}<//>`;
  const shown = columns.filter((column) => !!column);
  return html`
    <div class="scroll" tabindex="0">
      <table>
        <thead>
          <tr>
            ${shown.map(([name]) => (name ? html`<th scope="col">${name}</th>` : html`<td></td>`))}
          </tr>
        </thead>
        <tbody>
          ${rows.map(
            (row, i) =>
              html`<tr key=${rowKey?.(row) ?? i}>
                ${shown.map(([name, cell]) => html`<td data-column=${name}>${cell(row)}</td>`)}
              </tr>`,
          )}
        </tbody>
      </table>
    </div>
  `;
}

/** @param {Record<string, string>} params */
export const pageNumber = (params) => Math.min(Math.max(1, parseInt(params.page) || 1), 1e6);

/** @param {{ page: number, size: number, total: number }} props */
export function Pager({ page, size, total }) {
  if (total <= size && page === 1) return null;
  const last = Math.max(1, Math.ceil(total / size));
  /**
   * @param {string} text
   * @param {number} to
   * @param {boolean} enabled
   */
  const step = (text, to, enabled) =>
    html`<a class="button" role="link" aria-disabled=${!enabled} href=${enabled ? withParams({ page: to }) : undefined}
      >${text}</a
    >`;
  return html`
    <nav class="pager" aria-label="Pages">
      <span class="muted">Page ${page} of ${last}, ${total.toLocaleString("en")} in total</span>
      ${step("Previous", Math.min(page - 1, last), page > 1)} ${step("Next", page + 1, page < last)}
    </nav>
  `;
}

/**
 * A list of names and values. Entries without a value are skipped.
 * @param {{ of: Record<string, UI.Content> }} props
 */
export const Facts = ({ of }) => html`
  <dl class="facts">
    ${Object.entries(of).map(
      ([name, value]) =>
        (value || value === 0) &&
        html`<div>
          <dt>${name}</dt>
          <dd>${value}</dd>
        </div>`,
    )}
  </dl>
`;

/** @param {Record<string, string>} [labels] */
export const tags = (labels) =>
  Object.keys(labels ?? {}).length > 0 &&
  html`<span class="tags"
    >${Object.entries(labels ?? {}).map(([name, value]) => html`<code>${name}=${value}</code>`)}</span
  >`;

/**
 * A bar for `value` of `max`, as a percentage unless it has a `format`. With `limit`, its color warns as it fills up.
 * @param {UI.Progress & { limit?: boolean }} props
 */
export function Bar({ name, value = 0, max, format, limit }) {
  const share = max ? value / max : 0;
  let health = "progressing";
  if (limit && share >= 0.95) health = "failing";
  else if (limit && share >= 0.8) health = "warning";
  return html`
    <div class="bar ${health}">
      <div>
        <span>${name}</span
        ><span class="muted">${format ? `${format(value)} of ${format(max ?? 0)}` : percent(value, max || 1)}</span>
      </div>
      <progress aria-label=${name} value=${value} max=${max || 1}></progress>
    </div>
  `;
}

/**
 * A sequence of steps, of which the one at index `current` is in progress.
 * @param {{ steps: string[], current: number, failed?: boolean }} props
 */
export function Steps({ steps, current, failed }) {
  /** @param {number} i */
  function health(i) {
    if (i < current) return "healthy";
    if (i > current) return "idle";
    return failed ? "failing" : "progressing";
  }
  const items = steps.map(
    (step, i) =>
      html`<li aria-current=${i === current ? "step" : undefined}><${Badge} health=${health(i)}>${step}<//></li>`,
  );
  return html`<ol class="steps">
    ${items}
  </ol>`;
}

/** @param {{ text: string }} props */
export function Code({ text }) {
  const [copied, setCopied] = useState(/** @type {string | null} */ (null));
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => setCopied(text),
      (error) => toast(error.message, "failing"),
    );
  return html`
    <div class="code">
      <pre tabindex="0">${text}</pre>
      ${navigator.clipboard && html`<button type="button" class="small" onClick=${copy}>${copied === text ? "Copied" : "Copy"}</button>`}
    </div>
  `;
}

/**
 * The command or YAML that has the same effect as a form.
 * @param {{ text: string }} props
 */
export const Equivalent = ({ text }) =>
  html`<div class="equivalent"><span class="muted">Equivalent</span><${Code} text=${text} /></div>`;

/** @param {string} diff */
const withoutFileHeader = (diff) => diff.replace(/^--- .*\n\+\+\+ .*\n/, "");

/**
 * @param {string} before
 * @param {string} after
 */
function diffLines(before, after) {
  const patch = structuredPatch("", "", before, after, "", "", { timeout: 1000 });
  if (!patch) return ["The difference is too large to show."];
  return patch.hunks.flatMap((hunk) => [`@@ line ${hunk.newStart}`, ...hunk.lines]);
}

/**
 * Shows a unified diff, or the difference between the texts `before` and `after`.
 * @param {{ unified?: string, before?: string, after?: string }} props
 */
export function Diff({ unified, before = "", after = "" }) {
  const lines = unified === undefined ? diffLines(before, after) : withoutFileHeader(unified).trimEnd().split("\n");
  if (lines.length === 0) return html`<${Empty}>No differences.<//>`;
  /** @type {Record<string, string>} */
  const classes = { "+": "added", "-": "removed", "@": "muted" };
  return html`<pre class="diff" tabindex="0">
${lines.map((line) => line[0] !== "\\" && html`<div class=${classes[line[0]]}>${line}</div>`)}</pre>`;
}

/**
 * Content that is rendered only while it is expanded.
 * @param {{ summary: UI.Content, open?: boolean, children: UI.Content }} props
 */
export function Disclosure({ summary, open: initial = false, children }) {
  const [open, setOpen] = useState(initial);
  return html`<details open=${open} onToggle=${(e) => setOpen(e.currentTarget.open)}>
    <summary>${summary}</summary>
    ${open && children}
  </details>`;
}
