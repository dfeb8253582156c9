import { html } from "../../lib/core.js";
import { api, listAll } from "../api.js";
import { bytes } from "../format.js";
import { objectPath } from "../kinds.js";
import { useLoader } from "../live.js";
import { Bar, Card, Facts, link, Steps } from "../ui.js";

/** @type {NonNullable<API.MigrationStatus["phase"]>[]} */
const phases = ["Pending", "Copying", "Switching", "Finishing", "Completed"];

/** @param {{ object: API.Migration }} props */
function Progress({ object: { metadata, spec, status } }) {
  const { phase = "Pending", progress } = status;
  const totalBytes = progress?.totalBytes ?? 0;
  const current = phase === "Completed" ? phases.length : phases.indexOf(phase);
  const facts = {
    Migration: link("Migration", metadata.name),
    Phase: current < 0 ? phase : html`<${Steps} steps=${phases} current=${current} />`,
    From: link("Host", status.source),
    To: link("Host", status.destination),
    Mode: status.mode,
    Downtime: status.downtimeMS && `${status.downtimeMS} ms`,
  };
  return html`
    <${Card} title=${html`Migration of ${link("VirtualMachine", spec.virtualMachine)}`}>
      <${Facts} of=${facts} />
      ${totalBytes > 0 && html`<div class="padded"><${Bar} name="Transferred" value=${progress?.bytes} max=${totalBytes} format=${bytes} /></div>`}
    <//>
  `;
}

async function loadActive() {
  const active = await listAll("/summaries", { kind: "Migration", health: "progressing" });
  return Promise.all(active.map(({ name }) => api.get(objectPath({ kind: "Migration", name }))));
}

/**
 * The progress of the unfinished migrations for which `match(status, spec)` holds.
 * @param {{ match(status: API.MigrationStatus, spec: API.MigrationSpec): boolean }} props
 */
export function ActiveMigrations({ match }) {
  const { data = [] } = useLoader("active-migrations", loadActive);
  return data
    .filter((m) => match(m.status, m.spec))
    .map((m) => html`<${Progress} key=${m.metadata.name} object=${m} />`);
}

/** @type {UI.Views} */
export const migrationViews = {
  Migration: {
    Overview: Progress,
    deletion: (_, { status }) =>
      status.phase === "Completed" || status.phase === "Failed"
        ? { danger: "Only the record of the migration will be deleted." }
        : {
            label: "Cancel migration",
            danger: "The data copied so far will be discarded, unless the VM already runs on the destination.",
          },
  },
};
