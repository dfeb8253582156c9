// Restores, which return a VM to a snapshot or backup.
import { html } from "../../lib/core.js";
import { create } from "../actions.js";
import { api, listAll, withQuery } from "../api.js";
import { perform } from "../form.js";
import { bytes, cli } from "../format.js";
import { exists } from "../kinds.js";
import { useLoader } from "../live.js";
import { Bar, Card, Facts, link, Steps, time } from "../ui.js";

/**
 * @param {(values: UI.Values) => API.VMRestoreSpec} specOf
 * @returns {Pick<UI.Form, "dryRun" | "submit">}
 */
const requests = (specOf) => ({
  dryRun: (values) => api.post(withQuery("/vm-restores", { dryRun: true }), { metadata: {}, spec: specOf(values) }),
  submit: (values) => create("VMRestore", { metadata: {}, spec: specOf(values) }),
});

/**
 * @param {API.VMSnapshot} snapshot
 * @returns {UI.DialogAction}
 */
export const rollBack = ({ metadata: { name: snapshot }, spec: { virtualMachine: vm }, status }) => ({
  label: "Roll back",
  title: `Roll ${vm} back to ${snapshot}`,
  visible: true,
  intro: html`The snapshot was taken ${time(status.takenAt)}.`,
  danger: "What was written to its disks since then will be lost. A running VM boots again.",
  confirm: vm,
  ...requests(() => ({ snapshot, overwrite: true })),
  equivalent: () => cli("rollback", "vm", vm, { snapshot }),
});

/**
 * Opens the dialog that restores a backup. It allows overwriting only if it has warned of that.
 * @param {API.VMBackup} backup
 */
async function openRestoreDialog({ metadata: { name: backup }, spec: { virtualMachine: vm }, status }) {
  const [vmExists, allVolumes] = await Promise.all([
    exists({ kind: "VirtualMachine", name: vm }),
    listAll("/summaries", { kind: "Volume" }),
  ]);
  const volumes = allVolumes.map((v) => v.name).filter((name) => status.volumes?.some((v) => v.name === name));
  const overwrite = vmExists || volumes.length > 0;
  /** @param {UI.Values} values */
  const kept = (values) => volumes.filter((name) => values[`keep-${name}`]);
  const outcome = vmExists
    ? "The VM keeps its settings, and runs until all data has arrived. Then it boots again."
    : "The VM comes back with its settings, addresses and identity.";
  await perform({
    label: "Restore",
    title: `Restore ${vm} from ${backup}`,
    intro: html`The backup was taken ${time(status.takenAt)}. ${outcome}`,
    ...(overwrite && { danger: "The present data of the disks that are restored will be lost.", confirm: vm }),
    fields: [
      ...volumes.map((name) => ({
        name: `keep-${name}`,
        type: "checkbox",
        label: `Leave the volume ${name} as it is`,
      })),
      {
        name: "newAddresses",
        type: "checkbox",
        label: "Use other addresses if its own are unavailable",
        path: "spec.newAddresses",
        when: () => !vmExists,
      },
    ],
    ...requests((values) => ({
      backup,
      overwrite,
      keepVolumes: kept(values),
      newAddresses: Boolean(values.newAddresses),
    })),
    equivalent: (values) =>
      cli("restore", "vm", vm, { backup, "keep-volume": kept(values).join(), "new-addresses": values.newAddresses }),
  });
}

/**
 * @param {API.VMBackup} backup
 * @returns {UI.Action}
 */
export const restore = (backup) => ({
  label: "Restore",
  visible: true,
  run: () => openRestoreDialog(backup),
});

/**
 * @param {API.VMRestoreSpec} spec
 * @returns {UI.DialogAction}
 */
const tryAgain = (spec) => ({
  label: "Try again",
  danger: "The present data of the disks that are restored will be lost.",
  confirm: spec.virtualMachine,
  ...requests(() => ({ ...spec, overwrite: true })),
});

/** @type {NonNullable<API.VMRestoreStatus["state"]>[]} */
const states = ["Pending", "Copying", "Replacing", "Completed"];

/** @param {{ object: API.VMRestore }} props */
function Progress({ object: { metadata, spec, status } }) {
  const { state = "Pending", progress } = status;
  const current = state === "Completed" ? states.length : states.indexOf(state);
  const facts = {
    Restore: link("VMRestore", metadata.name),
    State: current < 0 ? state : html`<${Steps} steps=${states} current=${current} />`,
    Backup: link("VMBackup", spec.backup),
    Snapshot: link("VMSnapshot", spec.snapshot),
    "Volumes left as they are": spec.keepVolumes?.join(", "),
    Finished: time(status.finishedAt),
  };
  return html`
    <${Card} title=${html`Restore of ${link("VirtualMachine", spec.virtualMachine)}`}>
      <${Facts} of=${facts} />
      ${progress && html`<div class="padded"><${Bar} name="Copied" value=${progress.bytes} max=${progress.totalBytes} format=${bytes} /></div>`}
    <//>
  `;
}

/** @param {{ name: string }} props */
export function ActiveRestore({ name }) {
  const { data = [] } = useLoader("/vm-restores", listAll);
  const object = data.find((r) => r.metadata.name === name);
  return object ? html`<${Progress} object=${object} />` : null;
}

/** @type {UI.Views} */
export const restoreViews = {
  VMRestore: {
    actions: (_, { spec, status }) => [status.state === "Failed" && tryAgain(spec)],
    Overview: Progress,
    listActions: () => [{ label: "Choose a backup", href: "/ui/vm-backups", primary: true }],
    deletion: (target, { status }) =>
      status.state === "Completed" || status.state === "Failed"
        ? { danger: "Only the record of the restore will be deleted." }
        : {
            label: "Cancel restore",
            title: `Cancel the restore ${target.name}`,
            danger: "The data copied so far will be discarded, unless the VM's disks are already being replaced.",
          },
  },
};
