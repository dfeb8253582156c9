import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField, optionalName, patchSpec } from "../actions.js";
import { listAll } from "../api.js";
import { ActionButton, PageForm } from "../form.js";
import { bytes, cli, cpus, mebibytes, sum, toYAML } from "../format.js";
import { conditionOf, createPage, labels, pageOf } from "../kinds.js";
import { useLoader } from "../live.js";
import { useParams } from "../router.js";
import { can } from "../store.js";
import { Terminal } from "../terminal.js";
import { Bar, Card, Facts, link, Loaded, Table, time } from "../ui.js";
import { Usage } from "../usage.js";
import { addressActions } from "./addresses.js";
import { ActiveMigrations } from "./migrations.js";

/** @param {API.VirtualMachineSpec} [spec] */
function sizeFields({ cpuMillicores = 0, memoryMiB, diskMiB } = {}) {
  /**
   * @param {string} name
   * @param {string} label
   * @param {UI.FieldPath} path
   * @param {number | undefined} value
   * @param {object} attributes
   */
  const field = (name, label, path, value, attributes) => ({
    name,
    label,
    path,
    type: "number",
    value: value ? String(value) : "",
    placeholder: "Default",
    attributes,
  });
  return [
    field("cpus", "CPUs", "spec.cpuMillicores", cpuMillicores / 1000, { min: 0.001, step: "any" }),
    field("memory", "Memory (MiB)", "spec.memoryMiB", memoryMiB, { min: 1 }),
    field("disk", "Disk (MiB)", "spec.diskMiB", diskMiB, { min: 1 }),
  ];
}

/** @param {UI.Values} values */
const sizeOf = (values) => ({
  cpuMillicores: Math.round(Number(values.cpus) * 1000) || undefined,
  memoryMiB: Number(values.memory) || undefined,
  diskMiB: Number(values.disk) || undefined,
});

/** @param {UI.Values} values */
function manifest(values) {
  const keys = values.sshKeys.split("\n").filter((line) => line.trim());
  const spec = {
    image: values.source === "image" ? values.image : undefined,
    snapshot: values.source === "snapshot" ? values.snapshot : undefined,
    ...sizeOf(values),
    placement: values.hostSelector ? { hostSelector: values.hostSelector } : undefined,
    network: values.pool ? { addressPool: values.pool } : undefined,
    sshKeys: keys.length ? keys : undefined,
    userData: values.userData || undefined,
    streamNode: values.streamNode ? true : undefined,
  };
  return { kind: "VirtualMachine", metadata: metadataOf(values), spec };
}

function New() {
  const { image, snapshot } = useParams();
  /** @type {UI.Field[]} */
  const fields = [
    nameField,
    labelsField,
    {
      name: "source",
      label: "Boot from",
      options: { image: "An image", snapshot: "A snapshot" },
      value: snapshot ? "snapshot" : "image",
    },
    {
      name: "image",
      label: "Image",
      kind: "Image",
      path: "spec.image",
      value: image,
      required: true,
      when: (values) => values.source === "image",
    },
    {
      name: "snapshot",
      label: "Snapshot",
      kind: "VMSnapshot",
      path: "spec.snapshot",
      value: snapshot,
      required: true,
      when: (values) => values.source === "snapshot",
    },
    ...sizeFields(),
    { name: "pool", label: "Address pool", kind: "AddressPool", path: "spec.network", placeholder: "Default" },
    { name: "hostSelector", label: "Host selector", path: "spec.placement", placeholder: "key=value" },
    { name: "sshKeys", label: "SSH public keys", type: "textarea", path: "spec.sshKeys", help: "One key per line." },
    { name: "userData", label: "User data", type: "textarea", path: "spec.userData", placeholder: "#cloud-config" },
    { name: "streamNode", label: "Enroll the VM as a stream node", type: "checkbox", path: "spec.streamNode" },
  ];
  return html`<${PageForm}
    fields=${fields}
    submit=${(values) => create("VirtualMachine", manifest(values))}
    submitLabel="Create virtual machine"
    equivalent=${(values) => toYAML(manifest(values))}
  />`;
}

/** @param {UI.TabProps<"VirtualMachine">} props */
function Overview({ target, object: { metadata, spec, status } }) {
  const machine = {
    State: `${status.state ?? "Pending"} (desired: ${spec.power ?? "running"})`,
    Size: [cpus(spec.cpuMillicores), `${mebibytes(spec.memoryMiB)} memory`, `${mebibytes(spec.diskMiB)} disk`].join(
      " · ",
    ),
    Image: link("Image", spec.image),
    Snapshot: link("VMSnapshot", spec.snapshot),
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
    Network: spec.network?.name,
    "Placement group": spec.placement?.group,
  };
  return html`
    ${status.migration && html`<${ActiveMigrations} match=${(_, { virtualMachine }) => virtualMachine === target.name} />`}
    <div class="grid">
      <${Card} title="Virtual machine"><${Facts} of=${machine} /><//>
      <${Card} title="Placement and network"><${Facts} of=${location} /><//>
    </div>
    ${status.host && html`<${Usage} host=${status.host} vm=${target.name} />`}
  `;
}

/**
 * @param {string} vm
 * @returns {UI.DialogAction}
 */
const takeSnapshot = (vm) => ({
  label: "Take snapshot",
  intro: "Copies the VM's disk to the server. The VM keeps running.",
  fields: [optionalName],
  submit: (values) => create("VMSnapshot", { metadata: metadataOf(values), spec: { virtualMachine: vm } }),
  equivalent: (values) => cli("create", "vm-snapshot", values.name || undefined, { vm }),
});

/** @param {string} snapshot */
const restore = (snapshot) => ({ label: "Restore as a new VM", href: createPage("VirtualMachine", { snapshot }) });

/** @param {UI.TabProps<"VirtualMachine">} props */
function Snapshots({ target }) {
  const query = useLoader("/vm-snapshots", listAll);
  /** @type {UI.Columns<API.VMSnapshot>} */
  const columns = [
    ["Name", (s) => link("VMSnapshot", s.metadata.name)],
    ["State", (s) => conditionOf(s, "Ready")?.reason],
    ["Taken", (s) => time(s.status.takenAt)],
    ["", (s) => html`<${ActionButton} small action=${restore(s.metadata.name)} />`],
  ];
  return html`
    <${Card} title="Snapshots" actions=${html`<${ActionButton} small action=${takeSnapshot(target.name)} />`}>
      <${Loaded} query=${query}
        >${(all) =>
          html`<${Table}
            columns=${columns}
            rows=${all.filter((s) => s.spec.virtualMachine === target.name)}
            empty="This VM has no snapshots."
          />`}<//
      >
    <//>
  `;
}

/** @param {UI.TabProps<"VMSnapshot">} props */
function SnapshotOverview({ object: { spec, status } }) {
  const { takenAt, frozen, content, progress } = status;
  const facts = {
    "Virtual machine": link("VirtualMachine", spec.virtualMachine),
    Taken: time(takenAt),
    "File systems": takenAt && (frozen ? "Flushed by the guest agent" : "As after a power loss"),
    Size: content?.files && bytes(sum(Object.values(content.files), (file) => file.sizeBytes)),
  };
  return html`
    <${Card} title="Snapshot">
      <${Facts} of=${facts} />
      ${progress && html`<div class="padded"><${Bar} name="Uploaded" value=${progress.bytes} max=${progress.totalBytes} format=${bytes} /></div>`}
    <//>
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
    takeSnapshot(vm),
    ...addressActions(target, object),
  ];
}

/** @param {UI.TabProps<"VirtualMachine">} props */
const Console = ({ target }) => html`<${Terminal} vm=${target.name} />`;

/** @type {UI.Views} */
export const vmViews = {
  VirtualMachine: {
    New,
    manifest,
    Overview,
    actions,
    tabs: () => ({ ...(can("edit") && { terminal: ["Terminal", Console] }), snapshots: ["Snapshots", Snapshots] }),
    deletion: (target, { spec }) => ({
      danger: [
        `The VM will be powered off, and its ${mebibytes(spec.diskMiB)} disk will be lost. Its snapshots are kept.`,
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
  VMSnapshot: {
    Overview: SnapshotOverview,
    actions: (target) => [restore(target.name)],
    deletion: () => ({ danger: "The copy of the disk will be deleted. No VM can be restored from it afterward." }),
  },
};
