import { patchSpec } from "../actions.js";
import { cli } from "../format.js";
import { labels } from "../kinds.js";

/** @type {UI.Field[]} */
const sourceFields = [
  { name: "source", label: "Source", options: { pool: "An address pool", reserved: "A reserved address" } },
  {
    name: "pool",
    label: "Address pool",
    kind: "AddressPool",
    path: "spec.network",
    required: true,
    when: (values) => values.source === "pool",
  },
  {
    name: "reserved",
    label: "Reserved address",
    kind: "ReservedAddress",
    path: "spec.network",
    required: true,
    help: "To move it from another VM, detach it there first.",
    when: (values) => values.source === "reserved",
  },
];

/** @param {UI.Values} values */
const sourceOf = (values) => ({
  network: {
    addressPool: values.source === "pool" ? values.pool : "",
    reservedAddress: values.source === "reserved" ? values.reserved : "",
  },
});

/**
 * The actions that attach and detach the public address of a VM.
 * @param {UI.Ref<"VirtualMachine">} target
 * @param {API.VirtualMachine} vm
 * @returns {UI.Actions}
 */
export function addressActions(target, vm) {
  if (vm.metadata.labels?.[labels.tenant] || vm.spec.network?.name === "none") return [];
  const { addressPool, reservedAddress } = vm.spec.network ?? {};
  const attached = Boolean(reservedAddress) || addressPool !== "none";
  const fate = reservedAddress ? "stays reserved" : "returns to its pool";
  const loss = `The current address ${fate}, and the connections that use it end. The VM does not restart.`;
  return [
    {
      ...patchSpec(target, vm, sourceOf, () => sourceFields),
      label: attached ? "Change address" : "Attach address",
      intro: attached ? loss : "The VM becomes reachable from the LAN, without a restart.",
      equivalent: (values) =>
        cli(
          "attach",
          "address",
          target.name,
          values.source === "pool" ? { "address-pool": values.pool } : { "reserved-address": values.reserved },
        ),
    },
    attached && {
      ...patchSpec(target, vm, () => ({ network: { addressPool: "none", reservedAddress: "" } })),
      label: "Detach address",
      danger: loss,
      equivalent: () => cli("detach", "address", target.name),
    },
  ];
}
