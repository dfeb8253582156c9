import { html } from "../../lib/core.js";
import { api, listAll, withQuery } from "../api.js";
import { Consequences, isDestructive } from "../consequences.js";
import { ActionButton } from "../form.js";
import { capitalize, cli, count } from "../format.js";
import { kinds, objectPath } from "../kinds.js";
import { useLoader } from "../live.js";
import { navigate } from "../router.js";
import { Card, Facts, Notice, ObjectLink, Table } from "../ui.js";

/** @typedef {"Accept" | "Enforce"} Resolution */

/** @type {Resolution[]} */
const resolutions = ["Accept", "Enforce"];

/**
 * @param {API.Difference} difference
 * @param {Resolution} resolution
 */
const outcomeOf = ({ status }, resolution) => (resolution === "Accept" ? status.accept : status.enforce);

/**
 * Sets the resolution only if the difference is unchanged, so that it applies to what the user has seen.
 * @param {API.Difference} difference
 * @param {Resolution} resolution
 * @param {{ dryRun?: boolean }} query
 */
const resolve = ({ metadata: { name, resourceVersion } }, resolution, query = {}) =>
  api.patch(withQuery(objectPath({ kind: "Difference", name }), query), {
    metadata: { resourceVersion },
    spec: { resolution },
  });

/**
 * @param {API.Difference[]} differences
 * @param {Resolution} resolution
 * @param {string} label
 * @returns {UI.DialogAction}
 */
function resolveAction(differences, resolution, label) {
  const outcomes = differences.map((d) => outcomeOf(d, resolution));
  const destructive = outcomes.some((outcome) => outcome.consequences?.some(isDestructive));
  const steps = differences.map(
    (d, i) => html`<li><strong>${d.metadata.name}</strong>: ${outcomes[i].description}</li>`,
  );
  return {
    label,
    title: `${resolution} ${count(differences.length, "difference")}`,
    role: "admin",
    intro: html`<ul class="consequences" aria-label="Steps" tabindex="0">
      ${steps}
    </ul>`,
    danger: destructive && "This cannot be undone.",
    confirm: destructive ? resolution.toLowerCase() : undefined,
    async dryRun() {
      const results = await Promise.all(differences.map((d) => resolve(d, resolution, { dryRun: true })));
      return { dryRun: { machines: [], consequences: results.flatMap((r) => r.dryRun?.consequences ?? []) } };
    },
    async submit() {
      await Promise.all(differences.map((d) => resolve(d, resolution)));
    },
    submitLabel: resolution,
    equivalent: () => cli(resolution.toLowerCase(), ...differences.map((d) => d.metadata.name)),
    done: `Resolving ${count(differences.length, "difference")}.`,
    then: () => navigate("/ui/differences"),
  };
}

/** @param {{ difference: API.Difference, resolution: Resolution }} props */
function Outcome({ difference, resolution }) {
  const { description, consequences, refusal } = outcomeOf(difference, resolution);
  const title = resolution === "Accept" ? "Accept what exists" : "Enforce the database";
  const button =
    !refusal && html`<${ActionButton} small action=${resolveAction([difference], resolution, resolution)} />`;
  return html`
    <${Card} title=${title} actions=${button}>
      <div class="padded">
        <p>${refusal ? `Not possible: ${refusal}.` : `${capitalize(description ?? "")}.`}</p>
        <${Consequences} of=${consequences} />
      </div>
    <//>
  `;
}

/** @param {UI.TabProps<"Difference">} props */
function Overview({ object: difference }) {
  const { object, type, fields = [], failure } = difference.status;
  const name = type === "Unknown" ? object.name : html`<${ObjectLink} to=${object} />`;
  /** @type {UI.Columns<API.FieldDifference>} */
  const columns = [
    ["Field", (f) => f.field],
    ["In the database", (f) => f.stored],
    ["Observed", (f) => f.observed],
  ];
  return html`
    ${failure && html`<${Notice}>The last attempt to resolve it failed: ${failure}<//>`}
    <${Card} title="What differs">
      <${Facts} of=${{ [capitalize(kinds[object.kind]?.noun ?? object.kind)]: name, Type: type }} />
      ${fields.length > 0 && html`<${Table} columns=${columns} rows=${fields} />`}
    <//>
    <div class="grid">
      ${resolutions.map((resolution) => html`<${Outcome} difference=${difference} resolution=${resolution} />`)}
    </div>
  `;
}

/** Offers each resolution for all the differences that allow it. */
function ResolveAll() {
  const open = (useLoader("/differences", listAll).data ?? []).filter((d) => !d.spec.resolution);
  /** @param {Resolution} resolution */
  function button(resolution) {
    const possible = open.filter((d) => !outcomeOf(d, resolution).refusal);
    const action = resolveAction(possible, resolution, `${resolution} all`);
    return possible.length > 0 && html`<${ActionButton} action=${action} />`;
  }
  return open.length > 0 && html`<div class="row">${resolutions.map(button)}</div>`;
}

/**
 * Leads to the differences, if there are any.
 * @param {{ total: number }} props
 */
export function DifferencesNotice({ total }) {
  if (total === 0) return null;
  const review = html`<a class="button" href="/ui/differences">Review</a>`;
  return html`<${Notice} health="warning" action=${review}>
    <strong>The database differs from what is running.</strong>
    ${` The server leaves ${count(total, "object")} alone until you decide which is right.`}
  <//>`;
}

/** @type {UI.Views} */
export const differenceViews = { Difference: { Overview, BelowList: ResolveAll } };
