import { html } from "../../lib/core.js";
import { api, path } from "../api.js";
import { ActionButton } from "../form.js";
import { cli } from "../format.js";
import { Card } from "../ui.js";

/**
 * @param {string} tenant
 * @param {API.Halt} halt
 */
const override = (tenant, halt) => ({
  label: "Override",
  danger: `Freehold will ${halt.override}. Workloads may become unavailable. The override covers only this halt.`,
  confirm: tenant,
  submit: () => api.post(path("/tenants/{name}/applies", tenant), { override: halt.id }),
  equivalent: () => cli("override", tenant, halt.id),
  done: "The halt is overridden.",
});

/** @param {string} tenant */
const retry = (tenant) => ({
  label: "Retry",
  run: () => api.post(path("/tenants/{name}/applies", tenant), {}),
  done: "A retry was requested.",
});

/** @param {{ tenant: string, halt: API.Halt }} props */
function Halt({ tenant, halt }) {
  const overridden = halt.response === "override";
  return html`
    <div class="padded">
      <p>${halt.message}</p>
      ${overridden && html`<p>Overridden by ${halt.respondedBy}.</p>`}
      <div class="row">
        ${halt.reason === "UpdateFailed" && html`<${ActionButton} small action=${retry(tenant)} />`}
        ${!overridden && halt.override !== "" && html`<${ActionButton} small action=${override(tenant, halt)} />`}
      </div>
    </div>
  `;
}

/**
 * The operations of a tenant that have stopped, with the ways to continue them.
 * @param {{ tenant: string, halts: API.Halt[] }} props
 */
export function Halts({ tenant, halts }) {
  if (halts.length === 0) return null;
  const items = halts.map((halt) => html`<${Halt} key=${halt.id} tenant=${tenant} halt=${halt} />`);
  return html`<${Card} title="Halted">${items}<//>`;
}
