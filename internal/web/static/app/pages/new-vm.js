// The form that creates a VM.
import { html, useState } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField } from "../actions.js";
import { api, listAll, withQuery } from "../api.js";
import { useDraft } from "../drafts.js";
import { initialValues, PageForm } from "../form.js";
import { capitalize, splitList, toYAML } from "../format.js";
import { useLoader, useTask } from "../live.js";
import { useParams } from "../router.js";
import { sizeFields, sizeOf } from "../sizes.js";
import { Loaded, Notice } from "../ui.js";
import { keyLines, ownSSHKeys } from "./sshkeys.js";
import { VolumePicker } from "./volumes.js";

const noPool = "none";

/**
 * @param {UI.Values} values
 * @returns {Pick<API.VirtualMachineSpec, "image" | "snapshot" | "backup">}
 */
const sourceOf = (values) => ({ [values.source]: values[values.source] });

/** @param {UI.Values} values */
export function manifest(values) {
  const keys = values.keySource === "entered" ? keyLines(values.sshKeys) : [];
  const spec = {
    ...sourceOf(values),
    ...sizeOf(values),
    volumes: values.volumes ? splitList(values.volumes).map((name) => ({ name })) : undefined,
    placement: values.hostSelector ? { hostSelector: values.hostSelector } : undefined,
    network: values.pool ? { addressPool: values.pool } : undefined,
    sshKeys: keys.length ? keys : undefined,
    noSavedSSHKeys: values.keySource === "entered" || undefined,
    userData: values.userData || undefined,
    streamNode: values.streamNode ? true : undefined,
  };
  return { kind: "VirtualMachine", metadata: metadataOf(values), spec };
}

async function loadChoices() {
  const [catalog, stored, pools, keys] = await Promise.all([
    api.get("/image-catalog"),
    listAll("/summaries", { kind: "Image" }),
    listAll("/summaries", { kind: "AddressPool" }),
    ownSSHKeys(),
  ]);
  // A stored image takes precedence over the catalog's of the same name.
  const images = Object.fromEntries(stored.map(({ name }) => [name, name]));
  for (const { name, description } of catalog.items) images[name] ??= `${description}, from the catalog`;
  // Talos has no shell, so it makes a poor first VM.
  const ready = stored.filter(({ health, name }) => health === "healthy" && !name.includes("talos"));
  return { images, suggestedImage: (ready[0] ?? catalog.items[0])?.name, pools: pools.map(({ name }) => name), keys };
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
  useTask(
    async (signal) => {
      if (!source.image && !source.snapshot && !source.backup) return setState({});
      const result = await loadDefaults(source).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (!signal.aborted) setState(result);
    },
    [source.image, source.snapshot, source.backup, pools.join()],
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
  fallback: () => defaultPool ?? "",
  options: {
    ...(!defaultPool && { "": "Choose…" }),
    ...Object.fromEntries(pools.map((name) => [name, name])),
    [noPool]: "None: no address on the LAN",
  },
});

/** @param {Awaited<ReturnType<typeof loadChoices>>} props */
function VMForm({ images, suggestedImage, pools, keys }) {
  const { image = suggestedImage, snapshot, backup } = useParams();
  const cloneSource = backup ? "backup" : "snapshot";
  const cloneHelp = "The clone gets a copy of each volume, and a new identity.";
  /** @type {UI.Field[]} */
  const sourceFields = [
    {
      name: "source",
      label: "Boot from",
      options: { image: "An image", snapshot: "A snapshot", backup: "A backup" },
      value: snapshot || backup ? cloneSource : "image",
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
    poolField(pools, defaults?.network?.addressPool),
    { name: "hostSelector", label: "Host selector", path: "spec.placement", placeholder: "key=value" },
    {
      name: "keySource",
      label: "SSH keys",
      options: { saved: `My saved keys (${savedNames || "none yet"})`, entered: "Other keys, or none" },
      help: "For your own SSH client. The shell in the browser needs none.",
    },
    {
      name: "sshKeys",
      label: "SSH public keys",
      type: "textarea",
      path: "spec.sshKeys",
      help: "One key per line.",
      when: (values) => values.keySource === "entered",
    },
    { name: "volumes", label: "Volumes", path: "spec.volumes", control: VolumePicker },
    { name: "userData", label: "User data", type: "textarea", path: "spec.userData", placeholder: "#cloud-config" },
    { name: "streamNode", label: "Enroll the VM as a stream node", type: "checkbox", path: "spec.streamNode" },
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
