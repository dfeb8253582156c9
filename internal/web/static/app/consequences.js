// Shows what a request would destroy or interrupt, as its dry run reports it.
import { html, useState } from "../lib/core.js";
import { capitalize } from "./format.js";
import { kinds } from "./kinds.js";
import { delay, useTask } from "./live.js";
import { Notice } from "./ui.js";

const verbs = {
  delete: "Deletes",
  "delete-disk": "Deletes",
  wipe: "Wipes",
  abandon: "Abandons",
  reboot: "Reboots",
  stop: "Stops",
};

/** @param {API.Consequence} consequence */
export const isDestructive = ({ effect }) => effect !== "reboot" && effect !== "stop";

/** @param {{ of?: API.Consequence[] }} props */
export function Consequences({ of = [] }) {
  if (of.length === 0) return null;
  /** @param {API.Consequence} consequence */
  const item = ({ effect, kind, name, displayName = name, message }) =>
    html`<li>
      ${verbs[effect]} ${kinds[kind]?.noun ?? kind} <strong>${displayName}</strong>${message && `: ${message}`}
    </li>`;
  return html`<${Notice} health="warning">
    <ul class="consequences" aria-label="Consequences" tabindex="0">
      ${of.map(item)}
    </ul>
  <//>`;
}

/**
 * Shows the consequences of submitting a form, and updates them as its input changes. It does not
 * repeat `reported`, the error that the form shows.
 * @param {{ dryRun: NonNullable<UI.Form["dryRun"]>, values: UI.Values, reported?: string }} props
 */
export function Preview({ dryRun, values, reported }) {
  /** @type {UI.State<{ input: string, list?: API.Consequence[], problem?: string } | undefined>} */
  const [result, setResult] = useState();
  const input = JSON.stringify({ ...values, confirm: undefined });
  useTask(
    async (signal) => {
      if (result) await delay(300, signal);
      if (signal.aborted) return;
      try {
        const list = (await dryRun(values)).dryRun?.consequences;
        if (!signal.aborted) setResult({ input, list });
      } catch (error) {
        // Input is often invalid while it is being typed. Submitting it reports that at the field.
        const problem = error.status === 400 ? undefined : error.message;
        if (!signal.aborted) setResult({ input, problem });
      }
    },
    [input],
  );
  if (result?.input !== input) return html`<p class="muted">Checking the consequences…</p>`;
  if (result.problem && result.problem !== reported) {
    return html`<${Notice} health="warning">${capitalize(result.problem)}<//>`;
  }
  return html`<${Consequences} of=${result.list} />`;
}
