// Actions on the selected objects of a list. Each object gets the action of the same name on its own page.
import { html } from "../lib/core.js";
import { labelsField, objectActions } from "./actions.js";
import { api, fieldError } from "./api.js";
import { Consequences } from "./consequences.js";
import { perform } from "./form.js";
import { capitalize, parseLabels, splitList } from "./format.js";
import { countOf, kinds, loadObject, objectPath } from "./kinds.js";
import { route } from "./router.js";
import { toast } from "./store.js";
import { Badge, Notice } from "./ui.js";

/**
 * What an action does to one object. It has either `action` or `skipped`.
 * @typedef {object} Plan
 * @property {API.Summary} target
 * @property {UI.DialogAction | UI.ImmediateAction} [action]
 * @property {string} [skipped] Why the object is left alone.
 * @property {API.Consequence[]} [consequences]
 */

/** @typedef {{ target: API.Summary, health: UI.Health, text: string, detail?: string }} Outcome */

/** @param {API.Summary} summary */
export function displayName({ kind, parent, name, title }) {
  return kinds[kind].nested ? `${parent}/${title ?? name}` : (title ?? name);
}

/**
 * Finds an object's action, and performs its dry run. Options such as force stay off.
 * @param {UI.View} view
 * @param {string} label
 * @param {API.Summary} target
 * @returns {Promise<Plan>}
 */
async function plan(view, label, target) {
  const { kind, name, parent } = target;
  const ref = { kind, name, parent: kinds[kind].nested ? parent : undefined };
  try {
    const { summary, object } = await loadObject(ref);
    if (!object) return { target, skipped: "it no longer exists" };
    if (summary.createdAt !== target.createdAt) return { target, skipped: "another object now has its name" };
    const skipped = view.skipInBulk?.(label, object);
    if (skipped) return { target, skipped };
    const action = objectActions(view, { ...ref, title: summary.title }, object).find((a) => a && a.label === label);
    if (!action || "href" in action) return { target, skipped: `${label} does not apply in its current state` };
    const preview = "dryRun" in action ? await action.dryRun?.({}) : undefined;
    return { target, action, consequences: preview?.dryRun?.consequences };
  } catch (error) {
    return { target, skipped: error.message };
  }
}

/**
 * Carries out a plan, unless it would now affect more than the user has confirmed.
 * @param {UI.View} view
 * @param {Plan} confirmed
 * @param {UI.SubmitContext} context
 */
async function execute(view, { target, action, consequences = [] }, context) {
  if (!action) return;
  const latest = await plan(view, action.label, target);
  if (latest.skipped) throw new Error(latest.skipped);
  /** @param {API.Consequence} consequence */
  const keyOf = ({ effect, kind, parent, name }) => [effect, kind, parent, name].join("/");
  const known = new Set(consequences.map(keyOf));
  const added = latest.consequences?.find((consequence) => !known.has(keyOf(consequence)));
  if (added) throw new Error(`the consequences for ${added.name} have changed; try again to review them`);
  if (context.signal.aborted) throw new Error("canceled");
  await ("submit" in action ? action.submit({}, context) : action.run());
}

/** @param {{ name: string, of: Outcome[] }} props */
const Outcomes = ({ name, of }) => html`
  <ul class="feed card outcomes" aria-label=${name} tabindex="0">
    ${of.map(
      ({ target, health, text, detail }) =>
        html`<li>
          <div class="row"><strong>${displayName(target)}</strong><${Badge} health=${health}>${text}<//></div>
          ${detail && html`<p class="muted">${capitalize(detail)}</p>`}
        </li>`,
    )}
  </ul>
`;

/**
 * @param {Plan} plan
 * @returns {Outcome}
 */
const skippedOutcome = ({ target, skipped }) => ({ target, health: "idle", text: "Skipped", detail: skipped });

/**
 * Runs `task` for one plan after the other, and returns the results. Closing the dialog stops it; a failure does not.
 * @param {Plan[]} plans
 * @param {UI.SubmitContext} context
 * @param {(plan: Plan) => Promise<unknown>} task
 */
async function runAll(plans, { signal, onProgress }, task) {
  /** @type {Outcome[]} */
  const accepted = [];
  /** @type {Outcome[]} */
  const failed = [];
  const pending = plans.filter((plan) => !plan.skipped);
  for (const [i, plan] of pending.entries()) {
    if (signal.aborted) break;
    onProgress({ name: "Requests", value: i, max: pending.length, format: String });
    try {
      await task(plan);
      accepted.push({ target: plan.target, health: "healthy", text: "Accepted" });
    } catch (error) {
      failed.push({ target: plan.target, health: "failing", text: "Failed", detail: error.message });
    }
  }
  const summary = `The server accepted ${accepted.length} of ${plans.length}.`;
  if (signal.aborted) toast(`Canceled. ${summary}`, "warning");
  const skipped = plans.filter((plan) => plan.skipped).map(skippedOutcome);
  return html`<${Notice} health=${failed.length > 0 ? "failing" : "healthy"}>${summary}<//>
    <${Outcomes} name="Results" of=${[...failed, ...skipped, ...accepted]} />`;
}

/**
 * Returns the dialog that confirms the plans.
 * @param {UI.View} view
 * @param {string} label
 * @param {Plan[]} plans
 * @returns {UI.DialogAction}
 */
function confirmation(view, label, plans) {
  const { kind } = plans[0].target;
  const ready = plans.filter((plan) => plan.action);
  const skipped = plans.filter((plan) => plan.skipped).map(skippedOutcome);
  const skippedList = skipped.length > 0 && html`<${Outcomes} name="Skipped" of=${skipped} />`;
  if (ready.length === 0) {
    return { label: "Close", title: `Nothing to ${label.toLowerCase()}`, intro: skippedList, submit: async () => {} };
  }
  /** @type {(plan: Plan) => Partial<UI.Form>} */
  const formOf = ({ action }) => (action && "submit" in action ? action : {});
  // Objects with the same description share an entry, so that a long selection stays readable.
  const groups = Map.groupBy(ready, (plan) => [formOf(plan).danger ?? formOf(plan).intro].flat().join(""));
  /** @param {[string, Plan[]]} group */
  const entry = ([text, members]) =>
    html`<li>
      <strong>${members.map((plan) => displayName(plan.target)).join(", ")}</strong>
      <p>${text}</p>
    </li>`;
  const affected = html`<ul class="consequences" aria-label="Affected" tabindex="0">
    ${[...groups].map(entry)}
  </ul>`;
  const dangerous = ready.some((plan) => formOf(plan).danger);
  const consequences = html`<${Consequences} of=${ready.flatMap((plan) => plan.consequences ?? [])} />`;
  return {
    label,
    title: `${label} ${countOf(ready.length, kind)}`,
    intro: html`<div class="stack">${skippedList}${!dangerous && affected}${consequences}</div>`,
    danger: dangerous && affected,
    confirm: label === "Delete" ? `delete-${ready.length}` : undefined,
    submit: (_, context) => runAll(plans, context, (plan) => execute(view, plan, context)),
  };
}

/**
 * @param {UI.View} view
 * @param {string} label
 * @param {API.Summary[]} targets
 */
async function confirm(view, label, targets) {
  const page = route.get();
  const plans = [];
  for (const target of targets) {
    plans.push(await plan(view, label, target));
    if (route.get() !== page) return;
  }
  await perform(confirmation(view, label, plans));
}

/**
 * @param {UI.View} view
 * @param {string} kind
 * @param {API.Summary[]} targets
 * @returns {UI.DialogAction}
 */
function labelAction(view, kind, targets) {
  const { setLabels = (target, labels) => api.patch(objectPath(target), { metadata: { labels } }) } = view;
  return {
    label: "Label",
    title: `Label ${countOf(targets.length, kind)}`,
    intro: `Changes ${targets.map(displayName).join(", ")}. Their other labels are kept.`,
    fields: [
      { ...labelsField, label: "Labels to set" },
      { name: "unset", label: "Labels to remove", placeholder: "key, key" },
    ],
    async submit(values, context) {
      if (values.unset.includes("=")) throw fieldError("unset", "list only the keys");
      const removed = Object.fromEntries(splitList(values.unset).map((key) => [key, null]));
      const labels = { ...removed, ...parseLabels(values.labels) };
      if (Object.keys(labels).length === 0) throw fieldError("labels", "name a label to set or remove");
      const plans = targets.map((target) => ({ target }));
      return runAll(plans, context, ({ target }) => setLabels(target, labels));
    },
  };
}

/**
 * Returns the actions on some objects of a kind.
 * @param {UI.KindInfo} info
 * @param {UI.View} view
 * @param {API.Summary[]} targets
 * @returns {UI.Action[]}
 */
export function bulkActions({ kind, verbs }, view, targets) {
  /** @param {string} label */
  const action = (label) => ({ label, run: () => confirm(view, label, targets) });
  const canLabel = verbs.includes("patch") || view.setLabels;
  const labels = view.bulk ?? (verbs.includes("delete") ? ["Delete"] : []);
  return [...(canLabel ? [labelAction(view, kind, targets)] : []), ...labels.map(action)];
}
