// Volumes and storage pools. A VM's spec lists its volumes, so attaching and detaching change the VM.
import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField, patchSpec } from "../actions.js";
import { api, listAll } from "../api.js";
import { withLatest } from "../conflicts.js";
import { ActionButton, NamePicker, PageForm } from "../form.js";
import { bytes, cli, mebibytes, splitList, toYAML } from "../format.js";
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

/** @param {UI.Values} values */
export const poolOf = ({ pool }) => ({ storagePool: pool || undefined });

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
  intro: "The VM does not restart. A local volume on another host is first moved to the VM's.",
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
    "Storage pool": link("StoragePool", status.storagePool ?? spec.storagePool),
    "Moving to the pool": link("StoragePool", status.targetStoragePool),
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
  spec: { ...sizeOf(values), ...poolOf(values) },
});

/**
 * @param {string} [value]
 * @returns {UI.Field}
 */
export const poolField = (value) => ({
  name: "pool",
  label: "Storage pool",
  kind: "StoragePool",
  path: "spec.storagePool",
  value,
});

function NewVolume() {
  const { pool = "local" } = useParams();
  return html`<${PageForm}
    intro="A volume takes space once a VM attaches it. It can grow, but cannot shrink."
    fields=${[nameField, labelsField, sizeField(), poolField(pool)]}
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
    isFree(object) && {
      ...patchSpec(target, object, poolOf, (spec) => [{ ...poolField(spec.storagePool), required: true }]),
      label: "Move",
      title: `Move ${volume} to another storage pool`,
      intro: "No VM can use the volume while its data is copied. To cancel the copy, choose the previous pool again.",
      equivalent: (values) => cli("migrate", "volume", volume, { "storage-pool": values.pool }),
    },
  ];
}

/** @param {UI.TabProps<"StoragePool">} props */
function PoolOverview({ target, object: { spec, status } }) {
  const query = useVolumes();
  const vms = useLoader("/virtual-machines", listAll);
  const facts = {
    Driver: spec.driver,
    Storage: status.shared ? "Shared by the hosts" : "Each disk is on one host, without a replica",
    Monitors: spec.ceph?.monitors?.join(", "),
    "RADOS pool": spec.ceph?.pool,
    "Ceph user": spec.ceph?.user,
    "Cluster ID": status.clusterID,
    Hosts: String(status.hosts ?? 0),
    "Host selector": spec.hostSelector,
    [status.shared ? "Size of the disks" : "Size of the volumes"]: mebibytes(status.allocatedMiB),
    "Stored data": status.usedMiB && mebibytes(status.usedMiB),
    [spec.ceph ? "Available in Ceph" : "Available on the hosts"]: mebibytes(status.availableMiB),
  };
  /** @type {UI.Columns<API.Volume>} */
  const columns = [
    ...volumeColumns,
    ["Virtual machine", (v) => link("VirtualMachine", v.status.virtualMachine)],
    ["Host", (v) => link("Host", v.status.host)],
  ];
  /** @type {UI.Columns<API.VirtualMachine>} */
  const bootDiskColumns = [
    ["Virtual machine", (vm) => link("VirtualMachine", vm.metadata.name)],
    ["Size", (vm) => mebibytes(vm.spec.diskMiB)],
    ["Host", (vm) => link("Host", vm.status.host)],
  ];
  /** @type {UI.Columns<API.HostFault>} */
  const faultColumns = [
    ["Host", (fault) => link("Host", fault.host)],
    ["Problem", (fault) => fault.message],
  ];
  return html`
    <${Card} title="Storage pool"><${Facts} of=${facts} /><//>
    ${status.hostFaults && html`<${Card} title="Hosts that cannot use the pool"><${Table} columns=${faultColumns} rows=${status.hostFaults} /><//>`}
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
    <${Card} title="Boot disks">
      <${Loaded} query=${vms}
        >${(all) =>
          html`<${Table}
            columns=${bootDiskColumns}
            rows=${all.filter((vm) => (vm.spec.storagePool ?? "local") === target.name)}
            empty="This pool has no boot disks."
          />`}<//
      >
    <//>
  `;
}

/** @param {UI.Values} values */
const isCeph = (values) => values.driver === "ceph";

/** @param {UI.Values} values */
const cephAccessOf = ({ monitors = "", user, key }) => ({
  monitors: splitList(monitors),
  user,
  key: key?.trim() || undefined,
});

/**
 * Returns the fields with which the server logs in to Ceph.
 * @param {API.StoragePoolSpec["ceph"]} [stored]
 * @returns {UI.Field[]}
 */
const cephAccessFields = (stored) => [
  {
    name: "monitors",
    label: "Monitors",
    path: "spec.ceph.monitors",
    value: stored?.monitors?.join(", "),
    required: true,
    help: "IP addresses, separated by commas. The default port is 3300.",
  },
  {
    name: "user",
    label: "Ceph user",
    path: "spec.ceph.user",
    value: stored?.user,
    required: true,
    help: 'Without the prefix "client.".',
  },
  {
    name: "key",
    label: "Key",
    type: "password",
    path: "spec.ceph.key",
    required: !stored,
    attributes: { autocomplete: "new-password" }, // keeps the browser from filling in the console's password
    help: stored ? "Leave it empty to keep the stored key." : "It is stored encrypted, and is never shown again.",
  },
];

/** @param {UI.Values} values */
const poolManifest = (values) => ({
  kind: "StoragePool",
  metadata: metadataOf(values),
  spec: {
    driver: /** @type {API.StoragePoolSpec["driver"]} */ (values.driver),
    hostSelector: values.hostSelector || undefined,
    ceph: isCeph(values) ? { pool: values.radosPool, ...cephAccessOf(values) } : undefined,
  },
});

/** @type {UI.Form} */
const poolForm = {
  fields: [
    nameField,
    labelsField,
    {
      name: "driver",
      label: "Driver",
      path: "spec.driver",
      options: { local: "Local: the disks of the hosts", ceph: "Ceph: an existing cluster" },
    },
    {
      name: "hostSelector",
      label: "Host selector",
      path: "spec.hostSelector",
      placeholder: "key=value",
      help: "Only these hosts run the VMs that have disks in the pool. By default, all hosts.",
    },
    { name: "radosPool", label: "RADOS pool", path: "spec.ceph.pool", required: true, when: isCeph },
    ...cephAccessFields().map((field) => ({ ...field, when: isCeph })),
  ],
  submit: (values) => create("StoragePool", poolManifest(values)),
  submitLabel: "Create storage pool",
  equivalent: (values) => toYAML(poolManifest({ ...values, key: "KEY" })),
};

/**
 * @param {UI.Ref<"StoragePool">} target
 * @param {API.StoragePool} object
 * @returns {UI.DialogAction}
 */
function editConnection(target, object) {
  /** @param {UI.Values} values */
  const change = (values) => ({ ceph: cephAccessOf(values) });
  const patch = patchSpec(target, object, change, (spec) => cephAccessFields(spec.ceph));
  return {
    ...patch,
    label: "Edit connection",
    visible: true,
    dryRun: undefined, // would send a key that is still being typed
    equivalent(values) {
      const setKey = values.key && cli("set", "storage-pool", target.name, { "ceph-key-file": "FILE" });
      return [patch.equivalent({ ...values, key: "" }), setKey].filter(Boolean).join("\n");
    },
  };
}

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
    actions: (target, object) => [
      { label: "Create volume", href: createPage("Volume", { pool: target.name }), visible: true },
      object.spec.ceph && editConnection(target, object),
    ],
  },
};
