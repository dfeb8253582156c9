import { html } from "../../lib/core.js";
import { create, patchSpec } from "../actions.js";
import { ActionButton } from "../form.js";
import { cli, cpus, mebibytes } from "../format.js";
import { labels, pageOf } from "../kinds.js";
import { Screen } from "../screen.js";
import { sizeFields, sizeOf } from "../sizes.js";
import { can } from "../store.js";
import { Terminal } from "../terminal.js";
import { Card, Code, Facts, link, time } from "../ui.js";
import { Usage } from "../usage.js";
import { addressActions } from "./addresses.js";
import { backUp, LastGoodBackup, takeSnapshot, VMBackups, VMSnapshots } from "./backups.js";
import { failoverFacts, setFailover } from "./failover.js";
import { Firewall } from "./firewall.js";
import { VMHardware } from "./hardware.js";
import { ActiveMigrations } from "./migrations.js";
import { manifest, NewVM } from "./new-vm.js";
import { ActiveRestore } from "./restores.js";
import { addSSHKey } from "./sshkeys.js";
import { poolField, poolOf, VMVolumes } from "./volumes.js";

/**
 * Says how to get a shell in a running VM.
 * @param {{ vm: API.Summary }} props
 */
export function Connect({ vm }) {
  const shell = { label: "Open a shell", href: `${pageOf(vm, "terminal")}&mode=ssh`, primary: true };
  const address = vm.address ? `Its address is ${vm.address}.` : "It has no address on the LAN.";
  return html`<div class="connect">
    <p class="muted">${address} A guest accepts logins once it has finished booting.</p>
    <div class="row">
      <${ActionButton} action=${shell} /><span class="muted">or run</span><${Code} text=${cli("ssh", vm.name)} />
    </div>
  </div>`;
}

/**
 * Says how to use a VM that may not offer a shell.
 * @param {{ vm: API.Summary }} props
 */
function ConnectByScreen({ vm }) {
  const screen = { label: "Open the screen", href: pageOf(vm, "screen"), primary: true };
  return html`<div class="connect">
    <p class="muted">Use the VM's screen to install its system or to log in. Its discs are on the Hardware tab.</p>
    <div class="row"><${ActionButton} action=${screen} /></div>
  </div>`;
}

/** @param {UI.TabProps<"VirtualMachine">} props */
function Overview({ target, object: { metadata, spec, status }, summary }) {
  const canConnect = status.state === "Running" && !metadata.labels?.[labels.tenant] && can("edit");
  const startedBlank = !spec.image && !spec.snapshot && !spec.backup;
  const mayLackShell = startedBlank || spec.network?.name === "none";
  const Instructions = mayLackShell && status.hardware?.display === "vga" ? ConnectByScreen : Connect;
  const machine = {
    State: `${status.state ?? "Pending"} (desired: ${spec.power ?? "running"})`,
    Size: [cpus(spec.cpuMillicores), `${mebibytes(spec.memoryMiB)} memory`, `${mebibytes(spec.diskMiB)} disk`].join(
      " · ",
    ),
    "Storage pool": !status.targetStoragePool && link("StoragePool", spec.storagePool ?? "local"),
    "Moving to storage pool": link("StoragePool", status.targetStoragePool),
    Image: link("Image", spec.image),
    "Cloned from": link("VMSnapshot", spec.snapshot) || link("VMBackup", spec.backup),
    "Last good backup": html`<${LastGoodBackup} vm=${metadata} />`,
    Started: time(status.startedAt),
    Tenant: link("Tenant", metadata.labels?.[labels.tenant]),
    "Stream node": spec.streamNode && link("Node", target.name),
  };
  const location = {
    Host: link("Host", status.host) || "Not placed",
    "Public address": status.publicIPv4,
    "Reserved address": link("ReservedAddress", spec.network?.reservedAddress),
    "Being released": status.releasingIPv4?.join(", "),
    "Mesh address": status.meshIPv4,
    "Routed network": spec.network?.name,
    "Management access": spec.managementAccess && "On",
    "Bridged networks": spec.nics?.map((nic) => nic.network).join(", "),
    "Reported by the guest": status.nics?.flatMap((nic) => nic.addresses ?? []).join(", "),
    "Placement group": spec.placement?.group,
    ...failoverFacts({ spec, status }),
  };
  return html`
    ${status.restore && html`<${ActiveRestore} name=${status.restore} />`}
    ${status.migration && html`<${ActiveMigrations} match=${(_, { virtualMachine }) => virtualMachine === target.name} />`}
    ${
      canConnect &&
      html`<${Card} title="Connect"
        ><div class="padded"><${Instructions} vm=${summary} /></div
      ><//>`
    }
    <div class="grid">
      <${Card} title="Virtual machine"><${Facts} of=${machine} /><//>
      <${Card} title="Placement and network"><${Facts} of=${location} /><//>
    </div>
    <${VMVolumes} vm=${target.name} spec=${spec} />
    ${status.host && html`<${Usage} host=${status.host} vm=${target.name} />`}
  `;
}

/**
 * @param {UI.Ref<"VirtualMachine">} target
 * @param {API.VirtualMachine} object
 * @returns {UI.Actions}
 */
function actions(target, object) {
  const { spec, status } = object;
  const vm = target.name;
  const running = (spec.power ?? "running") === "running";
  /**
   * @template {API.VirtualMachineSpec} Patch
   * @param {string} label
   * @param {(spec: API.VirtualMachineSpec) => HTTP.Exact<Patch, API.VirtualMachineSpec>} change
   * @param {Pick<UI.DialogAction, "danger" | "visible">} [more]
   */
  const power = (label, change, more) => ({
    ...patchSpec(target, object, (_, spec) => change(spec)),
    label,
    title: `${label} ${vm}`,
    equivalent: () => cli(label.toLowerCase(), "vm", vm),
    ...more,
  });
  const shutdown =
    "The guest is asked to shut down, and is powered off if it does not. Unsaved data in its memory is lost.";
  const start = power("Start", () => ({ power: "running" }));
  return [
    running
      ? status.host && { label: "Open terminal", href: pageOf(target, "terminal"), visible: true }
      : { label: "Start", primary: true, run: start.submit },
    spec.power !== "stopped" && power("Stop", () => ({ power: "stopped" }), { danger: shutdown, visible: true }),
    running && power("Restart", ({ restarts = 0 }) => ({ restarts: restarts + 1 }), { danger: shutdown }),
    {
      label: "Resize",
      intro:
        "CPU and memory change at the next start. A disk can only grow. If the VM no longer fits on its host, it is migrated.",
      ...patchSpec(target, object, sizeOf, sizeFields),
    },
    {
      label: "Migrate",
      intro: `The VM is on ${status.host ?? "no host"}.`,
      fields: [
        {
          name: "host",
          label: "Destination",
          kind: "Host",
          except: status.host,
          path: "spec.host",
          placeholder: "The best host",
        },
        {
          name: "mode",
          label: "Mode",
          path: "spec.mode",
          options: { live: "Live", auto: "Live, or else with a reboot", cold: "Cold, with a reboot" },
        },
      ],
      /** @param {UI.Values<Pick<API.MigrationSpec, "mode">>} values */
      submit: (values) =>
        create("Migration", {
          metadata: {},
          spec: { virtualMachine: vm, host: values.host || undefined, mode: values.mode },
        }),
      equivalent: (values) => cli("migrate", "vm", vm, { to: values.host, mode: values.mode }),
    },
    !status.sharedDisk && {
      ...patchSpec(target, object, poolOf, (spec) => [{ ...poolField(spec.storagePool ?? "local"), required: true }]),
      label: "Move disk",
      title: `Move the boot disk of ${vm} to a shared storage pool`,
      intro:
        "The VM must be stopped and have no snapshots. The disk cannot move back. To cancel the copy, choose the previous pool again.",
      equivalent: (values) => cli("migrate", "vm", vm, { "storage-pool": values.pool }),
    },
    (status.sharedDisk || spec.failover) && setFailover(target, object),
    takeSnapshot(vm),
    backUp(vm),
    ...addressActions(target, object),
  ];
}

/** @param {UI.TabProps<"VirtualMachine">} props */
const Console = ({ target }) => html`<${Terminal} vm=${target.name} />`;

/** @type {UI.Views} */
export const vmViews = {
  VirtualMachine: {
    New: NewVM,
    manifest,
    Overview,
    actions,
    bulk: ["Start", "Stop", "Restart", "Delete"],
    skipInBulk(label, { metadata }) {
      const tenant = metadata.labels?.[labels.tenant];
      const interrupts = label === "Stop" || label === "Restart";
      return tenant && interrupts && `it is a machine of the tenant ${tenant}, whose cluster could lose its quorum`;
    },
    tabs: () => ({
      ...(can("edit") && { terminal: ["Terminal", Console], screen: ["Screen", Screen] }),
      firewall: ["Firewall", Firewall],
      hardware: ["Hardware", VMHardware],
      snapshots: ["Snapshots", VMSnapshots],
      backups: ["Backups", VMBackups],
    }),
    deletion: (target, { spec }) => ({
      danger: [
        `The VM will be powered off, and its ${mebibytes(spec.diskMiB)} disk will be lost with its snapshots. Its backups are kept.`,
        spec.volumes?.length ? " Its volumes are detached and kept." : "",
        spec.network?.reservedAddress ? "" : " Its addresses are released.",
        spec.streamNode ? " Its node and streams are deleted without being drained." : "",
      ],
      confirm: target.name,
      fields: [
        {
          name: "force",
          type: "checkbox",
          label: "Discard its streams' buffered messages and dead letters",
          when: () => Boolean(spec.streamNode) && can("admin"),
        },
      ],
    }),
  },
  SSHKey: { listActions: () => [addSSHKey] },
};
