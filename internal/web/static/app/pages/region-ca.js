// The regional CA, and the progress of its rotation.
import { html } from "../../lib/core.js";
import { api } from "../api.js";
import { capitalize, cli } from "../format.js";
import { useQuery } from "../live.js";
import { Card, Facts, link, Table, time } from "../ui.js";

const steps = {
  Trusting: "Step 1 of 3: hosts trust the new CA",
  Reissuing: "Step 2 of 3: hosts get certificates from the new CA",
  Retiring: "Step 3 of 3: hosts drop the old CA",
  Complete: "Complete",
};

/** @type {UI.DialogAction} */
export const rotateRegionCA = {
  label: "Rotate CA",
  title: "Rotate the regional CA",
  role: "admin",
  intro:
    "Replaces the CA with which the server and the hosts authenticate each other, or continues a rotation that is in progress. VMs keep running. Back the server up afterward: with an earlier backup, every host has to join again.",
  fields: [
    { name: "skipOffline", type: "checkbox", label: "Finish without the hosts that are offline" },
    { name: "interruptTransfers", type: "checkbox", label: "Interrupt migrations that began under the old CA" },
  ],
  equivalent: (values) =>
    cli("rotate", "region-ca", {
      "skip-offline": values.skipOffline,
      "interrupt-transfers": values.interruptTransfers,
    }),
  async submit(values) {
    await api.post("/region-ca/rotate", {
      skipOffline: Boolean(values.skipOffline),
      interruptTransfers: Boolean(values.interruptTransfers),
    });
  },
};

/** @type {UI.Columns<API.PendingHost>} */
const columns = [
  ["Host that is behind", (host) => link("Host", host.name)],
  ["State", (host) => (host.skipped ? "Skipped" : "Awaited")],
  ["Message", (host) => capitalize(host.message ?? "catching up")],
];

export function RegionCA() {
  const ca = useQuery("/region-ca", { poll: 5000 }).data;
  if (!ca) return null;
  const facts = {
    Fingerprint: ca.fingerprint,
    Expires: time(ca.expiresAt),
    Warning: ca.warning && capitalize(ca.warning),
    Rotation: ca.rotation && steps[ca.rotation.phase],
    Started: ca.rotation && time(ca.rotation.startedAt),
  };
  return html`
    <${Card} title="Regional CA">
      <${Facts} of=${facts} />
      ${ca.pending && html`<${Table} columns=${columns} rows=${ca.pending} />`}
    <//>
  `;
}
