// The form that creates a VM.
import { html, useState } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField } from "../actions.js";
import { api, listAll, withQuery } from "../api.js";
import { useDraft } from "../drafts.js";
import { initialValues, PageForm } from "../form.js";
import { capitalize, splitList, toYAML } from "../format.js";
import { conditionOf } from "../kinds.js";
import { useLoader, useTask } from "../live.js";
import { useParams } from "../router.js";
import { sizeFields, sizeOf } from "../sizes.js";
import { Loaded, Notice } from "../ui.js";
import { failoverField } from "./failover.js";
import { deviceFields, discOptions, firmwares, isISO } from "./hardware.js";
import { NetworkPicker } from "./networks.js";
import { keyLines, ownSSHKeys } from "./sshkeys.js";
import { VolumePicker } from "./volumes.js";

const noPool = "none";

/**
 * @param {UI.Values} values
 * @returns {Pick<API.VirtualMachineSpec, "image" | "snapshot" | "backup" | "cdroms">}
 */
function sourceOf(values) {
  if (values.source !== "iso") return { [values.source]: values[values.source] };
  return { cdroms: [values.iso, values.secondISO].filter(Boolean).map((image) => ({ image })) };
}

/** @param {UI.Values} values */
const entersKeys = (values) => values.keySource === "entered" && values.source !== "iso";

/** @param {UI.Values} values */
const isRouted = (values) => !values.nics || Boolean(values.routed);

/** @param {UI.Values} values */
function networkOf(values) {
  if (!isRouted(values)) return { name: "none" };
  if (values.nics) return { name: "default", addressPool: values.pool || undefined };
  return values.pool ? { addressPool: values.pool } : undefined;
}

/** @param {UI.Values} values */
function hardwareOf({ firmware, diskBus, nicModel, display, tpm }) {
  const chosen = { ...(firmware === "secure" ? { secureBoot: true } : { firmware }), diskBus, nicModel, display, tpm };
  return /** @type {API.AtlasHardware} */ (Object.fromEntries(Object.entries(chosen).filter(([, value]) => value)));
}

/** @type {UI.Field[]} */
const hardwareFields = [
  {
    name: "firmware",
    label: "Firmware",
    path: ["spec.hardware.firmware", "spec.hardware.secureBoot"],
    options: firmwares,
    help: "Cannot be changed later.",
  },
  ...deviceFields(),
];

/** @param {UI.Values} values */
const choosesHardware = (values) => values.source === "iso" || Boolean(values.customHardware);

/** @param {UI.Values} values */
export function manifest(values) {
  const keys = entersKeys(values) ? keyLines(values.sshKeys) : [];
  const hardware = choosesHardware(values) ? hardwareOf(values) : {};
  const spec = {
    ...sourceOf(values),
    ...sizeOf(values),
    storagePool: values.storagePool || undefined,
    failover: values.failover ? true : undefined,
    volumes: values.volumes ? splitList(values.volumes).map((name) => ({ name })) : undefined,
    placement: values.hostSelector ? { hostSelector: values.hostSelector } : undefined,
    network: networkOf(values),
    nics: values.nics ? splitList(values.nics).map((network) => ({ network })) : undefined,
    hardware: Object.keys(hardware).length > 0 ? hardware : undefined,
    sshKeys: keys.length ? keys : undefined,
    noSavedSSHKeys: entersKeys(values) || undefined,
    userData: values.userData || undefined,
    streamNode: values.streamNode ? true : undefined,
    managementAccess: values.managementAccess ? true : undefined,
  };
  return { kind: "VirtualMachine", metadata: metadataOf(values), spec };
}

async function loadChoices() {
  const [catalog, stored, pools, storagePools, keys] = await Promise.all([
    api.get("/image-catalog"),
    listAll("/images"),
    listAll("/summaries", { kind: "AddressPool" }),
    listAll("/storage-pools"),
    ownSSHKeys(),
  ]);
  const disks = stored.filter((image) => !isISO(image));
  // A stored image takes precedence over the catalog's of the same name.
  const images = Object.fromEntries(disks.map(({ metadata: { name } }) => [name, name]));
  for (const { name, description } of catalog.items) images[name] ??= `${description}, from the catalog`;
  // Talos has no shell, so it makes a poor first VM.
  const ready = disks.find(
    (disk) => conditionOf(disk, "Ready")?.status === "True" && !disk.metadata.name.includes("talos"),
  );
  return {
    stored,
    images,
    suggestedImage: (ready?.metadata ?? catalog.items[0])?.name,
    pools: pools.map(({ name }) => name),
    sharedPools: storagePools.filter(({ spec }) => spec.driver === "ceph").map(({ metadata }) => metadata.name),
    keys,
  };
}

/**
 * Returns the spec that the server gives to a VM with this source. It has no network if the user must choose a pool.
 * @param {ReturnType<typeof sourceOf>} source
 * @returns {Promise<API.VirtualMachineSpec>}
 */
async function loadDefaults(source) {
  const url = withQuery("/virtual-machines", { dryRun: true });
  const metadata = { name: `defaults-${Date.now()}` };
  try {
    return (await api.post(url, { metadata, spec: source })).spec;
  } catch (error) {
    if (error.causes?.[0]?.field !== "spec.network.addressPool") throw error;
    const { spec } = await api.post(url, { metadata, spec: { ...source, network: { addressPool: noPool } } });
    return { ...spec, network: undefined };
  }
}

/**
 * @param {ReturnType<typeof sourceOf>} source
 * @param {string[]} pools
 * @returns {UI.Query<API.VirtualMachineSpec>}
 */
function useDefaults(source, pools) {
  const [state, setState] = useState({});
  const disc = source.cdroms?.[0]?.image;
  useTask(
    async (signal) => {
      if (!source.image && !source.snapshot && !source.backup && !disc) return setState({});
      const result = await loadDefaults(source).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (!signal.aborted) setState(result);
    },
    [source.image, source.snapshot, source.backup, disc, pools.join()],
  );
  return state;
}

/**
 * @param {string[]} pools
 * @param {string} [defaultPool]
 * @returns {UI.Field}
 */
const poolField = (pools, defaultPool) => ({
  name: "pool",
  label: "Address pool",
  path: "spec.network",
  when: isRouted,
  fallback: () => defaultPool ?? "",
  options: {
    ...(!defaultPool && { "": "Choose…" }),
    ...Object.fromEntries(pools.map((name) => [name, name])),
    [noPool]: "None: no address on the LAN",
  },
});

/** @param {Awaited<ReturnType<typeof loadChoices>>} props */
function VMForm({ stored, images, suggestedImage, pools, sharedPools, keys }) {
  const { image: linked, snapshot, backup, nics } = useParams();
  const iso = stored.filter(isISO).find(({ metadata }) => metadata.name === linked)?.metadata.name;
  const image = linked && !iso ? linked : suggestedImage;
  const imageSource = iso ? "iso" : "image";
  const cloneSource = backup ? "backup" : "snapshot";
  const cloneHelp = "The clone gets a copy of each volume, and a new identity.";
  /** @type {UI.Field[]} */
  const sourceFields = [
    {
      name: "source",
      label: "Boot from",
      options: {
        image: "An image",
        iso: "An ISO, to install on a blank disk",
        snapshot: "A snapshot",
        backup: "A backup",
      },
      value: snapshot || backup ? cloneSource : imageSource,
    },
    {
      name: "image",
      label: "Image",
      options: Object.hasOwn(images, image) ? images : { ...images, [image]: image },
      path: "spec.image",
      value: image,
      required: true,
      when: (values) => values.source === "image",
    },
    {
      name: "iso",
      label: "Installer",
      options: discOptions(stored, "Choose…"),
      path: "spec.cdroms",
      value: iso,
      required: true,
      help: "Add ISO files under Images.",
      when: (values) => values.source === "iso",
    },
    {
      name: "snapshot",
      label: "Snapshot",
      kind: "VMSnapshot",
      path: "spec.snapshot",
      value: snapshot,
      required: true,
      help: cloneHelp,
      when: (values) => values.source === "snapshot",
    },
    {
      name: "backup",
      label: "Backup",
      kind: "VMBackup",
      path: "spec.backup",
      value: backup,
      required: true,
      help: cloneHelp,
      when: (values) => values.source === "backup",
    },
  ];
  const savedNames = keys.map((key) => key.metadata.name).join(", ");
  const [draft] = useDraft();
  const { data: defaults, error } = useDefaults(sourceOf(draft?.values ?? initialValues(sourceFields)), pools);
  /** @type {UI.Field[]} */
  const fields = [
    nameField,
    labelsField,
    ...sourceFields,
    ...sizeFields(defaults),
    {
      name: "storagePool",
      label: "Storage pool",
      kind: "StoragePool",
      path: "spec.storagePool",
      fallback: () => defaults?.storagePool ?? "local",
      help: "Stores the boot disk. Cannot be changed later.",
    },
    {
      ...failoverField,
      when: (values) => Boolean(values.failover) || sharedPools.includes(values.storagePool ?? defaults?.storagePool),
    },
    poolField(pools, defaults?.network?.addressPool),
    { name: "hostSelector", label: "Host selector", path: "spec.placement", placeholder: "key=value" },
    {
      name: "keySource",
      label: "SSH keys",
      options: { saved: `My saved keys (${savedNames || "none yet"})`, entered: "Other keys, or none" },
      when: (values) => values.source !== "iso",
      help: "For your own SSH client. The shell in the browser needs none.",
    },
    {
      name: "sshKeys",
      label: "SSH public keys",
      type: "textarea",
      path: "spec.sshKeys",
      help: "One key per line.",
      when: entersKeys,
    },
    { name: "volumes", label: "Volumes", path: "spec.volumes", control: VolumePicker },
    { name: "nics", label: "Bridged networks", path: "spec.nics", control: NetworkPicker, value: nics },
    { name: "routed", label: "Also join the routed network", type: "checkbox", when: (values) => Boolean(values.nics) },
    {
      name: "customHardware",
      label: "Choose the hardware",
      type: "checkbox",
      when: (values) => values.source !== "iso",
    },
    {
      name: "secondISO",
      label: "Second CD",
      options: discOptions(stored, "None"),
      help: "For drivers that the installer needs.",
      when: (values) => values.source === "iso",
    },
    ...hardwareFields.map((field) => ({ ...field, when: choosesHardware })),
    { name: "userData", label: "User data", type: "textarea", path: "spec.userData", placeholder: "#cloud-config" },
    { name: "streamNode", label: "Enroll the VM as a stream node", type: "checkbox", path: "spec.streamNode" },
    {
      name: "managementAccess",
      label: "Allow management access",
      type: "checkbox",
      path: "spec.managementAccess",
      help: "Lets the guest connect to metald and to Talos machines in maintenance mode.",
    },
  ];
  return html`<${PageForm}
    intro=${error && html`<${Notice} health="warning">The defaults are unknown. ${capitalize(error.message)}<//>`}
    fields=${fields}
    submit=${(values) => create("VirtualMachine", manifest(values))}
    submitLabel="Create virtual machine"
    equivalent=${(values) => toYAML(manifest(values))}
  />`;
}

export function NewVM() {
  const query = useLoader("vm-choices", loadChoices);
  return html`<${Loaded} query=${query}>${(choices) => html`<${VMForm} ...${choices} />`}<//>`;
}
