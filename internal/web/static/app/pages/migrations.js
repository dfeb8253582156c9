import { html } from "../../lib/core.js";
import { api, listAll } from "../api.js";
import { bytes } from "../format.js";
import { objectPath } from "../kinds.js";
import { useQuery } from "../live.js";
import { Bar, Card, Facts, link, Steps } from "../ui.js";

const phases = ["Pending", "Copying", "Switching", "Finishing", "Completed"];

function Progress({ object: { metadata, spec, status } }) {
  const { phase = "Pending", progress } = status;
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
      ${progress?.totalBytes > 0 && html`<div class="padded"><${Bar} name="Transferred" value=${progress.bytes} max=${progress.totalBytes} format=${bytes} /></div>`}
    <//>
  `;
}

async function loadActive() {
  const active = await listAll("/summaries", { kind: "Migration", health: "progressing" });
  return Promise.all(active.map((s) => api.get(objectPath(s))));
}

/** The progress of the unfinished migrations for which `match(status, spec)` holds. */
export function ActiveMigrations({ match }) {
  const { data = [] } = useQuery("active-migrations", { load: loadActive });
  return data
    .filter((m) => match(m.status, m.spec))
    .map((m) => html`<${Progress} key=${m.metadata.name} object=${m} />`);
}

export const migrationViews = {
  Migration: {
    Overview: Progress,
    deletion: (_, { status }) =>
      ["Completed", "Failed"].includes(status.phase)
        ? { danger: "Only the record of the migration will be deleted." }
        : {
            label: "Cancel migration",
            danger: "The data copied so far will be discarded, unless the VM already runs on the destination.",
          },
  },
};
