import { html } from "../../lib/core.js";
import { patchSpec } from "../actions.js";
import { path } from "../api.js";
import { ActionButton } from "../form.js";
import { cli } from "../format.js";
import { useQuery } from "../live.js";
import { Card, Facts, Loaded } from "../ui.js";

/**
 * @param {Pick<API.TenantSpec, "extensions" | "kernelArgs">} spec
 * @returns {UI.Field[]}
 */
export const extensionFields = (spec) => [
  {
    name: "extensions",
    label: "Extensions",
    path: "spec.extensions",
    value: spec.extensions?.join(" ") ?? "",
    help: "Official Talos extensions, such as iscsi-tools, separated by spaces.",
  },
  {
    name: "kernelArgs",
    label: "Kernel arguments",
    path: "spec.kernelArgs",
    value: spec.kernelArgs?.join(" ") ?? "",
    help: "Separated by spaces. They are sent to the Image Factory, so do not include secrets.",
  },
];

/** @param {UI.Values} values */
export const extensionsOf = (values) => ({
  extensions: values.extensions?.match(/[^\s,]+/g) ?? undefined,
  kernelArgs: values.kernelArgs?.match(/\S+/g) ?? undefined,
});

/**
 * Returns a merge patch, in which null removes a field.
 * @param {UI.Values} values
 */
function extensionsPatch(values) {
  const { extensions = null, kernelArgs = null } = extensionsOf(values);
  return { extensions, kernelArgs };
}

/** @param {UI.TabProps<"Tenant">} props */
export function BootMedia({ target, object }) {
  const query = useQuery(path("/tenants/{name}/boot-media", target.name));
  const change = {
    label: "Change extensions",
    intro: "Each machine is drained and rebooted. It loses the extensions and kernel arguments that are not listed.",
    ...patchSpec(target, object, extensionsPatch, extensionFields),
  };
  const settings = {
    Extensions: object.spec.extensions?.join(", ") ?? "Not set",
    "Kernel arguments": object.spec.kernelArgs?.join(" ") ?? "Not set",
  };
  /** @param {API.BootMedia} media */
  const facts = (media) => ({
    Talos: media.talosVersion,
    ISO: html`<a href=${media.iso} rel="noreferrer">Download the ISO</a>`,
    Disk: html`<a href=${media.disk} rel="noreferrer">Download the disk image</a>`,
    "iPXE script": html`<code>${media.pxe}</code>`,
    "Other machines": html`<code>${cli("boot-media", target.name, { architecture: "arm64" })}</code>`,
  });
  return html`
    <${Card} title="Talos image" actions=${html`<${ActionButton} small action=${change} />`}
      ><${Facts} of=${settings}
    /><//>
    <${Card} title="Boot media for amd64"
      ><${Loaded} query=${query}>${(media) => html`<${Facts} of=${facts(media)} />`}<//><//
    >
  `;
}
