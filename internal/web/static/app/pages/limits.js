// What a tenant on VMs can request through Kubernetes.
import { patchSpec } from "../actions.js";

/**
 * @param {{ limits?: API.Limits }} spec
 * @returns {UI.Field[]}
 */
export function limitFields({ limits = {} }) {
  /**
   * @param {keyof API.Limits} key
   * @param {number} unit
   * @returns {Partial<UI.Field>}
   */
  const field = (key, unit = 1) => ({
    type: "number",
    path: `spec.limits.${key}`,
    value: limits[key] === undefined ? "" : String(Number(limits[key]) / unit),
    attributes: { min: 0, step: unit === 1 ? "1" : "any" },
  });
  return [
    { ...field("storageMiB", 1024), name: "maxStorage", label: "Storage limit (GiB)", placeholder: "1024" },
    { ...field("volumes"), name: "maxVolumes", label: "Volume limit", placeholder: "256" },
    { ...field("loadBalancers"), name: "maxLoadBalancers", label: "Load balancer limit", placeholder: "8" },
  ];
}

/**
 * Returns the limits in a form, or `unset` if it has none.
 * @template {null | undefined} T
 * @param {UI.Values} values
 * @param {T} unset The value of an empty field. In a patch, null restores the default.
 */
export function limitsOf({ maxStorage, maxVolumes, maxLoadBalancers }, unset) {
  if (!maxStorage && !maxVolumes && !maxLoadBalancers) return unset;
  return {
    storageMiB: maxStorage ? Math.round(Number(maxStorage) * 1024) : unset,
    volumes: maxVolumes ? Number(maxVolumes) : unset,
    loadBalancers: maxLoadBalancers ? Number(maxLoadBalancers) : unset,
  };
}

/**
 * @param {UI.Ref} target
 * @param {API.Tenant} tenant
 */
export const setLimits = (target, tenant) => ({
  label: "Set limits",
  intro: "These cap what a tenant on VMs can request through Kubernetes. Lowering a limit takes nothing away.",
  ...patchSpec(target, tenant, (values) => ({ limits: limitsOf(values, null) }), limitFields),
});
