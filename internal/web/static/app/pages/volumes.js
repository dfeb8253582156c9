// Volumes and storage pools. A VM's spec lists its volumes, so attaching and detaching change the VM.
import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField, patchSpec } from "../actions.js";
import { api, listAll } from "../api.js";
import { withLatest } from "../conflicts.js";
import { ActionButton, NamePicker, PageForm } from "../form.js";
import { bytes, cli, mebibytes, toYAML } from "../format.js";
import { createPage, objectPath } from "../kinds.js";
import { useLoader } from "../live.js";
import { useParams } from "../router.js";
import { Bar, Card, Facts, link, Loaded, Table } from "../ui.js";

const useVolumes = () => useLoader("/volumes", listAll);

/** @param {API.Volume} volume */
const isFree = ({ metadata, status }) =>
  !status.virtualMachine && status.state !== "Attaching" && status.state !== "Lost" && !metadata.deletionTimestamp;

/** @param {UI.Values} values */
const sizeOf = ({ size }) => ({ sizeMiB: Math.round(Number(size) * 1024) });

/**
 * @param {number} [sizeMiB]
 * @returns {UI.Field}
 */
const sizeField = (sizeMiB) => ({
  name: "size",
  label: "Size (GiB)",
  type: "number",
  path: "spec.sizeMiB",
  value: sizeMiB ? String(sizeMiB / 1024) : "",
  required: true,
  attributes: { min: 0.0005, step: "any" }, // less would round to zero
});

/**
 * Adds a volume to a VM or removes it, and keeps the VM's other volumes.
 * @param {string} vm
 * @param {string} volume
 * @param {boolean} attached
 */
function setAttached(vm, volume, attached) {
  /** @type {UI.Ref<"VirtualMachine">} */
  const target = { kind: "VirtualMachine", name: vm };
  return withLatest(target, ({ metadata: { resourceVersion }, spec }) => {
    const volumes = (spec.volumes ?? []).filter(({ name }) => name !== volume);
    if (attached) volumes.push({ name: volume });
    return api.patch(objectPath(target), { metadata: { resourceVersion }, spec: { volumes } });
  });
}

/**
 * @param {{ vm?: string, volume?: string }} known
 * @param {UI.Field} field Asks for the name that is not known.
 * @returns {UI.DialogAction}
 */
const attach = ({ vm, volume }, field) => ({
  label: "Attach volume",
  visible: true,
  intro: "The VM does not restart. A volume that is on another host is first moved to the VM's.",
  fields: [{ ...field, path: "spec.volumes", required: true }],
  submit: (values) => setAttached(vm ?? values.vm, volume ?? values.volume, true),
  equivalent: (values) => cli("attach", "volume", volume ?? values.volume, { vm: vm ?? values.vm }),
});

/**
 * @param {string} vm
 * @param {string} volume
 * @returns {UI.DialogAction}
 */
const detach = (vm, volume) => ({
  label: "Detach",
  title: `Detach ${volume} from ${vm}`,
  visible: true,
  danger:
    "Unmount the volume or stop the VM first. The volume stays attached while the guest agent reports it as mounted. " +
    "Without an agent, it is removed at once, and what the guest has not yet written is lost.",
  submit: () => setAttached(vm, volume, false),
  equivalent: () => cli("detach", "volume", volume, { vm }),
});

/** @type {UI.Columns<API.Volume>} */
const volumeColumns = [
  ["Name", (v) => link("Volume", v.metadata.name)],
  ["State", (v) => v.status.state],
  ["Size", (v) => mebibytes(v.spec.sizeMiB)],
];

/** @param {API.Volume} volume */
const device = ({ status }) => status.device && html`<code>${status.device}</code>`;

/**
 * The volumes that a VM lists or still holds.
 * @param {{ vm: string, spec: API.VirtualMachineSpec }} props
 */
export function VMVolumes({ vm, spec }) {
  const query = useVolumes();
  /** @param {API.Volume} volume */
  const isListed = (volume) => spec.volumes?.some(({ name }) => name === volume.metadata.name);
  const free = (query.data ?? [])
    .filter((v) => isFree(v) && !isListed(v))
    .map(({ metadata: { name } }) => [name, name]);
  const action =
    free.length > 0
      ? attach({ vm }, { name: "volume", label: "Volume", options: Object.fromEntries(free) })
      : { label: "Create volume", href: createPage("Volume") };
  /** @type {UI.Columns<API.Volume>} */
  const columns = [
    ...volumeColumns,
    ["Device", device],
    ["", (v) => isListed(v) && html`<${ActionButton} small action=${detach(vm, v.metadata.name)} />`],
  ];
  return html`
    <${Card} title="Volumes" actions=${query.data && html`<${ActionButton} small action=${action} />`}>
      <${Loaded} query=${query}
        >${(all) =>
          html`<${Table}
            columns=${columns}
            rows=${all.filter((v) => isListed(v) || v.status.virtualMachine === vm)}
            empty="This VM has only its boot disk."
          />`}<//
      >
    <//>
  `;
}

/**
 * Checkboxes for the volumes that no VM holds. The value is a comma-separated list of names.
 * @param {{ value: UI.FieldValue, onChange(value: string): void }} props
 */
export function VolumePicker({ value, onChange }) {
  const query = useVolumes();
  const empty = "None is available. You can attach volumes later.";
  /** @param {API.Volume[]} all */
  function choices(all) {
    const names = all.filter(isFree).map((v) => v.metadata.name);
    return html`<${NamePicker} names=${names} empty=${empty} value=${value} onChange=${onChange} />`;
  }
  return html`<${Loaded} query=${query}>${choices}<//>`;
}

/** @param {UI.TabProps<"Volume">} props */
function VolumeOverview({ object }) {
  const { spec, status } = object;
  const { progress, sizeMiB = spec.sizeMiB } = status;
  const growth = sizeMiB < spec.sizeMiB ? ` (desired: ${mebibytes(spec.sizeMiB)})` : "";
  const facts = {
    State: status.state,
    Size: mebibytes(sizeMiB) + growth,
    "Used on the host": status.usedMiB && mebibytes(status.usedMiB),
    "Virtual machine": link("VirtualMachine", status.virtualMachine),
    Tenant: link("Tenant", object.metadata.labels?.["rezuscloud.io/tenant"]),
    Claim: object.metadata.annotations?.["freehold.dev/claim"],
    "Device in the guest": device(object),
    "Storage pool": link("StoragePool", spec.storagePool),
    Host: link("Host", status.host) || (status.state === "Unallocated" && "None until a VM attaches the volume"),
    "Moving to": link("Host", status.move?.destination),
  };
  return html`
    <${Card} title="Volume">
      <${Facts} of=${facts} />
      ${progress && html`<div class="padded"><${Bar} name="Transferred" value=${progress.bytes} max=${progress.totalBytes} format=${bytes} /></div>`}
    <//>
  `;
}

/** @param {UI.Values} values */
const volumeManifest = (values) => ({
  kind: "Volume",
  metadata: metadataOf(values),
  spec: { ...sizeOf(values), storagePool: values.pool || undefined },
});

function NewVolume() {
  const { pool = "local" } = useParams();
  /** @type {UI.Field} */
  const poolField = { name: "pool", label: "Storage pool", kind: "StoragePool", path: "spec.storagePool", value: pool };
  return html`<${PageForm}
    intro="A volume takes space on a host once a VM attaches it. It can grow, but cannot shrink."
    fields=${[nameField, labelsField, sizeField(), poolField]}
    submit=${(values) => create("Volume", volumeManifest(values))}
    submitLabel="Create volume"
    equivalent=${(values) => toYAML(volumeManifest(values))}
  />`;
}

/**
 * @param {UI.Ref<"Volume">} target
 * @param {API.Volume} object
 * @returns {UI.Actions}
 */
function volumeActions(target, object) {
  const volume = target.name;
  const vm = object.status.virtualMachine;
  // Attaching a volume to the same VM again cancels a detachment.
  const attachable = isFree(object) || object.status.state === "Detaching";
  return [
    attachable
      ? attach({ volume }, { name: "vm", label: "Virtual machine", kind: "VirtualMachine", value: vm })
      : vm && detach(vm, volume),
    {
      ...patchSpec(target, object, sizeOf, (spec) => [sizeField(spec.sizeMiB)]),
      label: "Grow",
      visible: true,
      intro: "The volume grows while its VM runs, and cannot shrink. Afterward, grow the file system in the guest.",
      equivalent: (values) => cli("resize", "volume", volume, { size: `${sizeOf(values).sizeMiB}Mi` }),
    },
  ];
}

/** @param {UI.TabProps<"StoragePool">} props */
function PoolOverview({ target, object: { spec, status } }) {
  const query = useVolumes();
  const facts = {
    Driver: spec.driver,
    Storage: status.shared ? "Shared by the hosts" : "Each volume is on one host, without a replica",
    Hosts: String(status.hosts ?? 0),
    "Host selector": spec.hostSelector,
    "Size of the volumes": mebibytes(status.allocatedMiB),
    "Available on the hosts": mebibytes(status.availableMiB),
  };
  /** @type {UI.Columns<API.Volume>} */
  const columns = [
    ...volumeColumns,
    ["Virtual machine", (v) => link("VirtualMachine", v.status.virtualMachine)],
    ["Host", (v) => link("Host", v.status.host)],
  ];
  return html`
    <${Card} title="Storage pool"><${Facts} of=${facts} /><//>
    <${Card} title="Volumes">
      <${Loaded} query=${query}
        >${(all) =>
          html`<${Table}
            columns=${columns}
            rows=${all.filter((v) => v.spec.storagePool === target.name)}
            empty="This pool has no volumes."
          />`}<//
      >
    <//>
  `;
}

/** @param {UI.Values} values */
const poolManifest = (values) => ({
  kind: "StoragePool",
  metadata: metadataOf(values),
  spec: { hostSelector: values.hostSelector || undefined },
});

/** @type {UI.Form} */
const poolForm = {
  fields: [
    nameField,
    labelsField,
    {
      name: "hostSelector",
      label: "Host selector",
      path: "spec.hostSelector",
      placeholder: "key=value",
      help: "Only these hosts store the pool's volumes and run their VMs. By default, all hosts.",
    },
  ],
  submit: (values) => create("StoragePool", poolManifest(values)),
  submitLabel: "Create storage pool",
  equivalent: (values) => toYAML(poolManifest(values)),
};

/** @type {UI.Views} */
export const volumeViews = {
  Volume: {
    New: NewVolume,
    manifest: volumeManifest,
    Overview: VolumeOverview,
    actions: volumeActions,
    deletion: (target) => ({
      danger: "All data on the volume will be lost. The VM backups that include it are kept.",
      confirm: target.name,
    }),
  },
  StoragePool: {
    New: () => html`<${PageForm} ...${poolForm} />`,
    manifest: poolManifest,
    Overview: PoolOverview,
    actions: (target) => [{ label: "Create volume", href: createPage("Volume", { pool: target.name }) }],
  },
};
