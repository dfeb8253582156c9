// The schedules of VM snapshots and etcd snapshots.
import { html } from "../../lib/core.js";
import { patchSpec } from "../actions.js";
import { ActionButton } from "../form.js";
import { Card, Facts } from "../ui.js";

const never = "never";
// The server does not store these defaults in a spec.
const defaultKeep = 7;
const defaultEtcdInterval = "6h";

/** @type {Record<string, string>} */
const intervals = {
  [never]: "Never",
  "1h": "Every hour",
  "6h": "Every 6 hours",
  "24h": "Every day",
  "168h": "Every week",
};

const intervalField = {
  name: "interval",
  label: "Take a snapshot",
  required: true,
  options: intervals,
  other: "Other interval",
  placeholder: "90m or 12h",
};
const keepField = { name: "keep", label: "Snapshots to keep", type: "number", required: true, attributes: { min: 1 } };

/** @param {{ interval: string, facts: Record<string, UI.Content>, form: UI.Form }} props */
function Schedule({ interval, facts, form }) {
  const edit = html`<${ActionButton} small action=${{ ...form, label: "Edit schedule", submitLabel: "Save" }} />`;
  return html`<${Card} title="Schedule" actions=${edit}>
    <${Facts} of=${{ "Takes a snapshot": intervals[interval] ?? `Every ${interval}`, ...facts }} />
  <//>`;
}

/**
 * @param {API.VirtualMachineSpec} spec
 * @returns {UI.Field[]}
 */
const vmFields = ({ snapshots }) => [
  { ...intervalField, path: "spec.snapshots.interval", value: snapshots?.interval ?? never },
  {
    ...keepField,
    path: "spec.snapshots.keep",
    value: String(snapshots?.keep ?? defaultKeep),
    help: "Older scheduled snapshots are deleted. Those that you take yourself are kept.",
    when: (values) => values.interval !== never,
  },
];

/** @param {UI.Values} values */
const vmPatch = ({ interval, keep }) => ({ snapshots: interval === never ? null : { interval, keep: Number(keep) } });

/** @param {Omit<UI.TabProps<"VirtualMachine">, "summary">} props */
export function VMSchedule({ target, object }) {
  const { snapshots } = object.spec;
  return html`<${Schedule}
    interval=${snapshots?.interval ?? never}
    facts=${{ Keeps: snapshots && `The newest ${snapshots.keep ?? defaultKeep}` }}
    form=${patchSpec(target, object, vmPatch, vmFields)}
  />`;
}

/**
 * @param {API.TenantSpec} spec
 * @returns {UI.Field[]}
 */
const etcdFields = ({ etcdSnapshots: policy = {} }) => [
  { ...intervalField, path: "spec.etcdSnapshots.interval", value: policy.interval ?? defaultEtcdInterval },
  {
    ...keepField,
    path: "spec.etcdSnapshots.retain",
    value: String(policy.retain ?? defaultKeep),
    help: "For each automatic trigger. Those that you take yourself are kept.",
  },
  {
    name: "beforeUpgrade",
    label: "Take a snapshot before each upgrade",
    type: "checkbox",
    value: !policy.skipBeforeUpgrade,
  },
];

/** @param {UI.Values} values */
const etcdPatch = ({ interval, keep, beforeUpgrade }) => ({
  etcdSnapshots: { interval, retain: Number(keep), skipBeforeUpgrade: !beforeUpgrade },
});

/** @param {Omit<UI.TabProps<"Tenant">, "summary">} props */
export function EtcdSchedule({ target, object }) {
  const { interval = defaultEtcdInterval, retain = defaultKeep, skipBeforeUpgrade } = object.spec.etcdSnapshots ?? {};
  return html`<${Schedule}
    interval=${interval}
    facts=${{ "Before upgrades": skipBeforeUpgrade ? "No" : "Yes", Keeps: `The newest ${retain} for each trigger` }}
    form=${patchSpec(target, object, etcdPatch, etcdFields)}
  />`;
}
