import { html } from "../../lib/core.js";
import { create, nameField } from "../actions.js";
import { api, path, upload } from "../api.js";
import { PageForm } from "../form.js";
import { bytes, cli, cpus, mebibytes } from "../format.js";
import { createPage, pageOf } from "../kinds.js";
import { useQuery } from "../live.js";
import { navigate } from "../router.js";
import { can, toast } from "../store.js";
import { Bar, Card, Facts, link, Loaded, Table } from "../ui.js";

/** @typedef {UI.Values<{ file: File }>} ImageValues */

const formats = "An ISO, an OVA with one disk, or a raw, qcow2, VMDK or VHDX disk, optionally compressed.";
const fileNames = /** @type {const} */ (["rootfs", "kernel", "initrd"]);

/**
 * @param {string} image
 * @param {string} name
 * @param {File} file
 * @param {UI.SubmitContext} context
 */
const uploadFile = (image, name, file, { signal, onProgress }) =>
  upload(path("/images/{name}/files/{file}", image, name), file, {
    signal,
    onProgress: (value, max) => onProgress({ name: "Uploaded", value, max, format: bytes }),
  });

/** @type {(source: string) => UI.Field["when"]} */
const from = (source) => (values) => values.source === source;

/** @param {UI.Values} values */
const fromFile = (values) => !["snapshot", "catalog"].includes(values.source);

/** @param {UI.Values} values */
function manifest(values) {
  const rootfs = { url: values.source === "url" ? values.url : undefined, sha256: values.sha256 || undefined };
  const named = values.source === "catalog" ? { catalog: values.catalog } : { snapshot: values.snapshot };
  return {
    kind: "Image",
    metadata: { name: values.name },
    spec: fromFile(values) ? { rootfs } : named,
  };
}

/** @type {UI.Form} */
const imageForm = {
  fields: [
    nameField,
    {
      name: "source",
      label: "Source",
      options: {
        url: "Download from a URL",
        file: "Upload a file",
        snapshot: "Copy a VM snapshot",
        catalog: "Download the current build from the catalog",
      },
    },
    {
      name: "catalog",
      label: "Catalog entry",
      path: "spec.catalog",
      required: true,
      placeholder: "debian-13",
      when: from("catalog"),
    },
    {
      name: "url",
      label: "URL",
      type: "url",
      path: "spec.rootfs.url",
      required: true,
      help: formats,
      when: from("url"),
    },
    {
      name: "file",
      label: "File",
      type: "file",
      required: true,
      help: formats,
      when: from("file"),
    },
    {
      name: "snapshot",
      label: "Snapshot",
      kind: "VMSnapshot",
      path: "spec.snapshot",
      required: true,
      when: from("snapshot"),
    },
    {
      name: "sha256",
      label: "SHA-256",
      path: "spec.rootfs.sha256",
      help: "If set, the file is verified.",
      when: fromFile,
    },
  ],
  submitLabel: "Create image",
  /** @param {ImageValues} values */
  equivalent: (values) =>
    cli("create", "image", values.name || "NAME", {
      [values.source]: values.source === "file" ? values.file?.name : values[values.source],
      sha256: fromFile(values) && values.sha256,
    }),
  /**
   * @param {ImageValues} values
   * @param {UI.SubmitContext} context
   */
  async submit(values, context) {
    const image = manifest(values);
    if (values.source !== "file") return create("Image", image);
    await api.post("/images", image);
    // The image's page can repeat a failed upload.
    await uploadFile(values.name, "rootfs", values.file, context).catch((error) =>
      toast(`Image ${values.name}: ${error.message}`, "failing"),
    );
    if (!context.signal.aborted) navigate(pageOf({ kind: "Image", name: values.name }));
  },
};

/** @param {UI.TabProps<"Image">} props */
function Overview({ object: { spec, status } }) {
  const { content = {}, progress } = status;
  const facts = {
    Source: spec.catalog
      ? `${spec.catalog} in the catalog`
      : (spec.rootfs?.url ?? (link("VMSnapshot", spec.snapshot) || "Upload")),
    Format: content.format,
    Architecture: content.architecture ?? spec.architecture,
    Firmware: content.firmware,
    "Suggested CPUs": content.resources?.cpuMillicores && cpus(content.resources.cpuMillicores),
    "Suggested memory": content.resources?.memoryMiB && mebibytes(content.resources.memoryMiB),
    "Minimum disk size": content.diskMiB && mebibytes(content.diskMiB),
  };
  /** @type {UI.Columns<[string, API.File]>} */
  const columns = [
    ["File", ([name]) => name],
    ["Size", ([, f]) => bytes(f.sizeBytes)],
    ["SHA-256", ([, f]) => html`<code>${f.sha256}</code>`],
  ];
  return html`
    <${Card} title="Image">
      <${Facts} of=${facts} />
      ${progress && html`<div class="padded"><${Bar} name="Downloaded" value=${progress.bytes} max=${progress.totalBytes} format=${bytes} /></div>`}
    <//>
    <${Card} title="Files"
      ><${Table} columns=${columns} rows=${Object.entries(content.files ?? {})} empty="No file is stored yet."
    /><//>
  `;
}

function Catalog() {
  const query = useQuery("/image-catalog");
  /** @type {UI.Columns<API.CatalogImage>} */
  const columns = [
    ["Image", (image) => html`<code>${image.name}</code>`],
    ["System", (image) => image.description],
    [
      "Use",
      (image) =>
        can("edit") &&
        html`<a href=${createPage("VirtualMachine", { image: image.name })}>New VM from ${image.name}</a>`,
    ],
  ];
  return html`
    <${Card} title="Catalog">
      <p class="padded">The server downloads each of these when the first VM names it.</p>
      <${Loaded} query=${query}
        >${(catalog) => html`<${Table} columns=${columns} rows=${catalog.items} empty="The catalog is empty." />`}<//
      >
    <//>
  `;
}

/** @type {UI.Views} */
export const imageViews = {
  Image: {
    Overview,
    BelowList: Catalog,
    New: () => html`<${PageForm} ...${imageForm} />`,
    manifest,
    actions: (target, { spec, status }) => [
      { label: "Create virtual machine", href: createPage("VirtualMachine", { image: target.name }), visible: true },
      !spec.snapshot &&
        status.conditions?.some((c) => c.reason === "Failed") && {
          label: "Retry download",
          visible: true,
          submit: () => api.post(path("/images/{name}/retry", target.name)),
          equivalent: () => cli("retry", "image", target.name),
        },
      ...fileNames.map(
        (name) =>
          spec[name] &&
          !status.content?.files?.[name] && {
            label: `Upload ${name}`,
            visible: true,
            fields: [{ name: "file", label: "File", type: "file", required: true }],
            /**
             * @param {ImageValues} values
             * @param {UI.SubmitContext} context
             */
            submit: (values, context) => uploadFile(target.name, name, values.file, context),
          },
      ),
    ],
    deletion: () => ({ danger: "The image's files will be deleted. No further VM can be created from it." }),
  },
};
