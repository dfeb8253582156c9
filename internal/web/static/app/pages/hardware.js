// The firmware, device models and CD drives of a VM.
import { html } from "../../lib/core.js";
import { patchSpec } from "../actions.js";
import { listAll } from "../api.js";
import { ActionButton } from "../form.js";
import { cli, splitList } from "../format.js";
import { useLoader } from "../live.js";
import { Card, Facts, link, Table } from "../ui.js";
import { nicModels, VMInterfaces } from "./networks.js";

const maxDrives = 2;
const diskBuses = { "": "Default", virtio: "VirtIO", sata: "SATA" };
const displays = { "": "Default", vga: "VGA", none: "None" };
export const firmwares = { "": "Default", bios: "BIOS", uefi: "UEFI", secure: "UEFI with Secure Boot" };

/** @type {Record<string, string>} */
const bootDevices = { disk: "Disk", cdrom0: "CD drive 0", cdrom1: "CD drive 1" };

/** @param {string} order A comma-separated list of devices. */
function describeOrder(order) {
  const names = splitList(order).map((device) => bootDevices[device]);
  return names.join(", then ") || "Disk, then any CD drive";
}

/** @param {API.Image} image */
export const isISO = (image) => image.status.content?.format === "iso";

/**
 * Returns the choices of a select of ISO images.
 * @param {API.Image[]} images
 * @param {string} none The text of the empty choice.
 */
export function discOptions(images, none) {
  const discs = images.filter(isISO).map(({ metadata: { name } }) => [name, name]);
  return { "": discs.length > 0 ? none : "No ISO image is available", ...Object.fromEntries(discs) };
}

/**
 * Returns the fields for the devices that can change after a VM is created.
 * @param {API.AtlasHardware} [hardware]
 * @returns {UI.Field[]}
 */
export const deviceFields = ({ diskBus, nicModel, display, tpm = false } = {}) => [
  { name: "diskBus", label: "Disk bus", path: "spec.hardware.diskBus", options: diskBuses, value: diskBus },
  { name: "nicModel", label: "Network model", path: "spec.hardware.nicModel", options: nicModels, value: nicModel },
  { name: "display", label: "Display", path: "spec.hardware.display", options: displays, value: display },
  { name: "tpm", label: "Add a TPM 2.0", path: "spec.hardware.tpm", type: "checkbox", value: tpm },
];

/**
 * @param {API.VirtualMachineSpec} spec
 * @param {API.AtlasHardware} [current] The hardware with its defaults.
 * @returns {UI.Field[]}
 */
function editableFields({ hardware, cdroms }, current) {
  // The spec cannot turn off a TPM that it has not turned on.
  const inheritsTPM = current?.tpm && !hardware?.tpm;
  const devices = deviceFields({ ...current, ...hardware })
    .filter((field) => field.name !== "tpm" || !inheritsTPM)
    .map((field) => ({ ...field, options: field.options && { ...field.options, "": "Unchanged" } }));
  const value = hardware?.bootOrder?.join() ?? "";
  const orders = ["", "disk", ...(cdroms ?? []).map((_, drive) => `cdrom${drive},disk`), value];
  const options = Object.fromEntries(orders.map((order) => [order, describeOrder(order)]));
  return [{ name: "bootOrder", label: "Boot order", path: "spec.hardware.bootOrder", options, value }, ...devices];
}

/**
 * Returns a merge patch, in which null removes a setting.
 * @param {UI.Values<Pick<API.AtlasHardware, "diskBus" | "nicModel" | "display">>} values
 */
const hardwarePatch = (values) => ({
  hardware: {
    bootOrder: values.bootOrder ? splitList(values.bootOrder) : null,
    diskBus: values.diskBus || null,
    nicModel: values.nicModel || null,
    display: values.display || null,
    tpm: Boolean(values.tpm),
  },
});

/**
 * Returns the drives after a disc has been inserted or, without an image, ejected.
 * @param {API.VirtualMachineSpec} spec
 * @param {number} drive
 * @param {string} [image]
 */
function withDisc({ cdroms }, drive, image) {
  const length = Math.max(cdroms?.length ?? 0, drive + 1);
  return { cdroms: Array.from({ length }, (_, i) => ({ image: i === drive ? image : cdroms?.[i]?.image })) };
}

/** @param {{ target: UI.Ref<"VirtualMachine">, vm: API.VirtualMachine }} props */
function Drives({ target, vm }) {
  const { data: images } = useLoader("/images", listAll);
  const rows = (vm.spec.cdroms ?? []).map(({ image }, drive) => ({ image, drive }));
  /** @type {UI.Field[]} */
  const fields = [
    {
      name: "image",
      label: "ISO image",
      path: "spec.cdroms",
      required: true,
      options: discOptions(images ?? [], "Choose…"),
    },
  ];
  /** @type {(drive: number, label: string, intro: string) => UI.Maybe<UI.DialogAction>} */
  const insert = (drive, label, intro) =>
    images && {
      ...patchSpec(
        target,
        vm,
        ({ image }, spec) => withDisc(spec, drive, image),
        () => fields,
      ),
      label,
      intro,
      equivalent: ({ image }) => cli("insert", "cdrom", target.name, { image, drive: String(drive) }),
    };
  /** @type {(drive: number) => UI.DialogAction} */
  const eject = (drive) => ({
    ...patchSpec(target, vm, (_, spec) => withDisc(spec, drive)),
    label: "Eject",
    intro: "The disc is removed at once, even if the guest is using it.",
    equivalent: () => cli("eject", "cdrom", target.name, { drive: String(drive) }),
  });
  /** @param {(typeof rows)[number]} row */
  const actionOf = ({ image, drive }) => (image ? eject(drive) : insert(drive, "Insert", "The VM does not restart."));
  /** @type {UI.Columns<(typeof rows)[number]>} */
  const columns = [
    ["Drive", ({ drive }) => String(drive)],
    ["Disc", ({ image }) => link("Image", image) || "Empty"],
    ["", (row) => html`<${ActionButton} small action=${actionOf(row)} />`],
  ];
  const add = rows.length < maxDrives && insert(rows.length, "Add drive", "The VM gets the drive at its next start.");
  return html`
    <${Card} title="CD drives" actions=${html`<${ActionButton} small action=${add} />`}>
      <${Table} columns=${columns} rows=${rows} empty="This VM has no CD drive." />
    <//>
  `;
}

/** @param {UI.TabProps<"VirtualMachine">} props */
export function VMHardware({ target, object: vm }) {
  const hardware = { ...vm.status.hardware, ...vm.spec.hardware };
  const facts = {
    Firmware: firmwares[hardware.secureBoot ? "secure" : (hardware.firmware ?? "")],
    "Boot order": describeOrder(hardware.bootOrder?.join() ?? ""),
    "Disk bus": diskBuses[hardware.diskBus ?? "virtio"],
    "Network model": nicModels[hardware.nicModel ?? "virtio"],
    Display: displays[hardware.display ?? ""],
    TPM: hardware.tpm ? "2.0" : "None",
  };
  const edit = {
    ...patchSpec(target, vm, hardwarePatch, (spec) => editableFields(spec, vm.status.hardware)),
    label: "Change hardware",
    intro: "Changes take effect at the next start. A guest that lacks a driver for its disk bus does not boot.",
  };
  const title = vm.status.restartRequired ? "Hardware from the next start" : "Hardware";
  return html`
    <div class="grid">
      <${Card} title=${title} actions=${html`<${ActionButton} small action=${edit} />`}><${Facts} of=${facts} /><//>
      <${Drives} target=${target} vm=${vm} />
    </div>
    <${VMInterfaces} target=${target} vm=${vm} />
  `;
}
