// The schedule of etcd snapshots.
import { html } from "../../lib/core.js";
import { patchSpec } from "../actions.js";
import { ActionButton } from "../form.js";
import { Card, Facts } from "../ui.js";

// The server does not store these defaults in a spec.
const defaultKeep = 7;
const defaultEtcdInterval = "6h";

/** @type {Record<string, string>} */
const intervals = {
  never: "Never",
  "1h": "Every hour",
  "6h": "Every 6 hours",
  "24h": "Every day",
  "168h": "Every week",
};

/**
 * @param {API.TenantSpec} spec
 * @returns {UI.Field[]}
 */
const etcdFields = ({ etcdSnapshots: policy = {} }) => [
  {
    name: "interval",
    label: "Take a snapshot",
    required: true,
    options: intervals,
    other: "Other interval",
    placeholder: "90m or 12h",
    path: "spec.etcdSnapshots.interval",
    value: policy.interval ?? defaultEtcdInterval,
  },
  {
    name: "keep",
    label: "Snapshots to keep",
    type: "number",
    required: true,
    attributes: { min: 1 },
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
  const edit = { ...patchSpec(target, object, etcdPatch, etcdFields), label: "Edit schedule", submitLabel: "Save" };
  const facts = {
    "Takes a snapshot": intervals[interval] ?? `Every ${interval}`,
    "Before upgrades": skipBeforeUpgrade ? "No" : "Yes",
    Keeps: `The newest ${retain} for each trigger`,
  };
  return html`<${Card} title="Schedule" actions=${html`<${ActionButton} small action=${edit} />`}>
    <${Facts} of=${facts} />
  <//>`;
}
