// Bridged networks, and the interfaces that VMs have on them.
import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField, patchSpec } from "../actions.js";
import { api, listAll } from "../api.js";
import { withLatest } from "../conflicts.js";
import { ActionButton, NamePicker, PageForm } from "../form.js";
import { cli, toYAML } from "../format.js";
import { createPage, objectPath } from "../kinds.js";
import { useLoader } from "../live.js";
import { Card, Facts, link, Loaded, Table } from "../ui.js";

export const nicModels = { "": "Default", virtio: "VirtIO", e1000: "Intel e1000" };

/** @type {UI.Columns<API.NICStatus>} */
const addressColumns = [
  ["MAC address", (nic) => html`<code>${nic.mac}</code>`],
  ["Addresses that the guest reports", (nic) => nic.addresses?.join(", ") ?? html`<span class="muted">None</span>`],
];

/** @type {UI.Field[]} */
const nicFields = [
  { name: "network", label: "Network", kind: "Network", required: true },
  { name: "model", label: "Model", options: nicModels },
  { name: "mac", label: "MAC address", placeholder: "Generated" },
];

/**
 * @param {UI.Values} values
 * @param {API.VirtualMachineSpec} spec
 */
function withNIC({ network, model, mac }, { nics }) {
  const nic = /** @type {API.NIC} */ ({ network, model: model || undefined, mac: mac || undefined });
  return { nics: [...(nics ?? []), nic] };
}

/**
 * @param {UI.Ref<"VirtualMachine">} target
 * @param {API.NICStatus} nic
 * @returns {UI.DialogAction}
 */
const removeNIC = (target, { network, mac }) => ({
  label: "Remove",
  title: `Remove the interface on ${network}`,
  danger: `The VM loses the interface and its MAC address ${mac} at its next start.`,
  submit: () =>
    withLatest(target, ({ metadata: { resourceVersion }, spec, status }) => {
      // Only their addresses tell the server which of the interfaces on this network remain.
      const nics = (spec.nics ?? [])
        .map((nic, i) => (nic.network === network ? { ...nic, mac: status.nics?.[i]?.mac } : nic))
        .filter((nic) => nic.mac !== mac);
      return api.patch(objectPath(target), { metadata: { resourceVersion }, spec: { nics } });
    }),
  equivalent: () => cli("detach", "nic", target.name, { mac }),
});

/** @param {{ target: UI.Ref<"VirtualMachine">, vm: API.VirtualMachine }} props */
export function VMInterfaces({ target, vm }) {
  /** @type {UI.DialogAction} */
  const add = {
    ...patchSpec(target, vm, withNIC, () => nicFields),
    label: "Add interface",
    intro: "The VM gets the interface at its next start. Its firewall and rate limits do not apply to it.",
    equivalent: ({ network, model, mac }) => cli("attach", "nic", target.name, { network, model, mac }),
  };
  const defaultModel = vm.status.hardware?.nicModel ?? "virtio";
  const rows = (vm.status.nics ?? []).map((nic, i) => ({ ...nic, model: vm.spec.nics?.[i]?.model ?? defaultModel }));
  /** @type {UI.Columns<(typeof rows)[number]>} */
  const columns = [
    ["Network", (nic) => link("Network", nic.network)],
    ["Model", (nic) => nicModels[nic.model]],
    ...addressColumns,
    ["", (nic) => html`<${ActionButton} small action=${removeNIC(target, nic)} />`],
  ];
  return html`
    <${Card} title="Bridged interfaces" actions=${html`<${ActionButton} small action=${add} />`}>
      <${Table} columns=${columns} rows=${rows} empty="This VM is on no bridged network." />
    <//>
  `;
}

/** @param {{ value: UI.FieldValue, onChange(value: string): void }} props */
export function NetworkPicker({ value, onChange }) {
  const query = useLoader("/networks", listAll);
  const empty = "None is defined. An administrator can create one under Networks.";
  /** @param {HTTP.ObjectOf<"Network">[]} all */
  function choices(all) {
    const names = all.map((network) => network.metadata.name);
    return html`<${NamePicker} names=${names} empty=${empty} value=${value} onChange=${onChange} />`;
  }
  return html`<${Loaded} query=${query}>${choices}<//>`;
}

/** @param {UI.TabProps<"Network">} props */
function Overview({ target, object: { spec, status } }) {
  const query = useLoader("/virtual-machines", listAll);
  const hosts = status.hosts?.map((name) => link("Host", name));
  const facts = {
    Bridge: spec.bridge,
    VLAN: spec.vlan ?? "None",
    Hosts: hosts ? html`<div class="row">${hosts}</div>` : "None",
  };
  /** @param {API.VirtualMachine} vm */
  const nicsOf = (vm) =>
    (vm.status.nics ?? [])
      .filter((nic) => nic.network === target.name)
      .map((nic) => ({ ...nic, vm: vm.metadata.name }));
  /** @type {UI.Columns<API.NICStatus & { vm: string }>} */
  const columns = [["Virtual machine", (nic) => link("VirtualMachine", nic.vm)], ...addressColumns];
  return html`
    <${Card} title="Network"><${Facts} of=${facts} /><//>
    <${Card} title="Interfaces">
      <${Loaded} query=${query}
        >${(vms) => html`<${Table} columns=${columns} rows=${vms.flatMap(nicsOf)} empty="No VM is on this network." />`}<//
      >
    <//>
  `;
}

/** @param {UI.Values} values */
const manifest = (values) => ({
  kind: "Network",
  metadata: metadataOf(values),
  spec: { bridge: values.bridge, vlan: Number(values.vlan) || undefined },
});

/** @type {UI.Form} */
const networkForm = {
  intro: "VMs on this network join your LAN like physical machines. Firewalls and rate limits do not apply to it.",
  fields: [
    nameField,
    labelsField,
    {
      name: "bridge",
      label: "Bridge",
      path: "spec.bridge",
      required: true,
      placeholder: "br0",
      help: "A Linux bridge that you have created on the hosts.",
    },
    {
      name: "vlan",
      label: "VLAN",
      type: "number",
      path: "spec.vlan",
      placeholder: "None",
      help: "If set, the bridge must filter VLANs.",
      attributes: { min: 1, max: 4094 },
    },
  ],
  submit: (values) => create("Network", manifest(values)),
  submitLabel: "Create network",
  equivalent: (values) => toYAML(manifest(values)),
};

/** @type {UI.Views} */
export const networkViews = {
  Network: {
    New: () => html`<${PageForm} ...${networkForm} />`,
    manifest,
    Overview,
    actions: ({ name }) => [{ label: "Create virtual machine", href: createPage("VirtualMachine", { nics: name }) }],
  },
};
