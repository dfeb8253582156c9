import { html } from "../../lib/core.js";
import { label } from "../format.js";
import { Badge, Card, Table } from "../ui.js";

/** @param {API.AddonStatus} addon */
function healthOf({ state }) {
  if (state === "healthy") return "healthy";
  if (state === "failed") return "failing";
  return state === "degraded" ? "warning" : "idle";
}

/** @param {{ addons: API.AddonStatus[] }} props */
export function Addons({ addons }) {
  if (addons.length === 0) return null;
  /** @type {UI.Columns<API.AddonStatus>} */
  const columns = [
    ["Name", (addon) => addon.name],
    ["Version", (addon) => addon.version],
    [
      "State",
      (addon) =>
        html`<${Badge} health=${healthOf(addon)}>${label(addon.state)}<//>
          <div class="cause">${addon.message}</div>`,
    ],
    ["Kept objects", (addon) => addon.kept?.join(", ")],
  ];
  return html`
    <${Card} title="Add-ons"><${Table} columns=${columns} rows=${addons} rowKey=${(addon) => addon.name} /><//>
  `;
}
