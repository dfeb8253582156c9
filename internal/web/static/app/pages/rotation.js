import { html } from "../../lib/core.js";
import { api, path } from "../api.js";
import { cli } from "../format.js";
import { time } from "../ui.js";

/** @param {UI.Values} values */
const scopeOf = (values) => ({ talos: values.scope === "talos", kubernetes: values.scope === "kubernetes" });

/**
 * @param {string} tenant
 * @returns {UI.DialogAction}
 */
const rotate = (tenant) => ({
  label: "Rotate credentials",
  title: `Rotate the credentials of ${tenant}`,
  danger:
    "Existing kubeconfigs and talosconfigs will be refused. Pods that use the Kubernetes API restart, and every machine is drained and rebooted.",
  confirm: tenant,
  fields: [
    {
      name: "scope",
      label: "Replace",
      options: { all: "Both CAs", talos: "Only the Talos CA", kubernetes: "Only the Kubernetes CA" },
      value: "all",
      help: "After a leak, replace both. The keys and tokens that go with a CA are replaced too.",
    },
  ],
  submit: (values) => api.post(path("/tenants/{name}/rotate", tenant), scopeOf(values)),
  equivalent: (values) => cli("rotate", "tenant", tenant, scopeOf(values)),
  done: "The rotation has started. Once it is complete, download new credentials and back up the server.",
});

/** @param {string} tenant */
const cancel = (tenant) => ({
  label: "Cancel rotation",
  intro: "The current credentials stay valid.",
  submit: () => api.post(path("/tenants/{name}/cancel-rotation", tenant)),
  equivalent: () => cli("rotate", "tenant", tenant, { cancel: true }),
  done: "The rotation is canceled.",
});

/**
 * Returns the actions that the tenant's latest rotation allows.
 * @param {string} tenant
 * @param {API.Rotation} [rotation]
 */
export function rotationActions(tenant, rotation) {
  if (!rotation || rotation.finishedAt) return [rotate(tenant)];
  return rotation.phase === "pending" || rotation.phase === "trusting" ? [cancel(tenant)] : [];
}

/**
 * Describes the tenant's latest rotation, if there is one.
 * @param {API.Rotation} [rotation]
 */
export function rotationText(rotation) {
  if (!rotation) return undefined;
  if (!rotation.finishedAt) return `In progress: ${rotation.phase}`;
  return html`${rotation.phase === "complete" ? "Completed" : "Canceled"} ${time(rotation.finishedAt)}`;
}
