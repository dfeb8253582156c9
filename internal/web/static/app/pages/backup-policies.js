// The policies that schedule VM backups.
import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField, patchSpec } from "../actions.js";
import { PageForm } from "../form.js";
import { toYAML } from "../format.js";
import { Card, Facts, ObjectLink, time } from "../ui.js";
import { downloadKeys } from "./backups.js";

const defaultSchedule = "0 2 * * *";
/** @type {API.Retention} */
const defaultRetention = { daily: 7, weekly: 4, monthly: 6 };

/** @type {Record<string, string>} */
const schedules = {
  "@every 1h": "Every hour",
  "@every 6h": "Every 6 hours",
  [defaultSchedule]: "Every day at 02:00 UTC",
  "0 2 * * 0": "Every Sunday at 02:00 UTC",
};

/** @type {[rule: keyof API.Retention, adjective: string][]} */
const rules = [
  ["last", "latest"],
  ["daily", "daily"],
  ["weekly", "weekly"],
  ["monthly", "monthly"],
];

/**
 * @param {API.VMBackupPolicySpec} spec
 * @returns {UI.Field[]}
 */
function fields({ selector, schedule = defaultSchedule, retention = defaultRetention }) {
  /** @type {UI.Field[]} */
  const counts = rules.map(([rule, adjective]) => ({
    name: rule,
    label: `Keep ${adjective} backups`,
    type: "number",
    path: `spec.retention.${rule}`,
    value: String(retention[rule] ?? 0),
    required: true,
    attributes: { min: 0 },
  }));
  return [
    {
      name: "selector",
      label: "VM selector",
      path: "spec.selector",
      value: selector,
      placeholder: "key=value",
      help: "By default, all VMs that belong to no tenant.",
    },
    {
      name: "schedule",
      label: "Schedule",
      path: "spec.schedule",
      value: schedule,
      required: true,
      options: schedules,
      other: "Cron expression",
      placeholder: "CRON_TZ=Europe/Berlin 30 3 * * *",
    },
    ...counts,
  ];
}

/** @param {UI.Values} values */
const specOf = ({ selector, schedule, last, daily, weekly, monthly }) => ({
  selector,
  schedule,
  retention: { last: Number(last), daily: Number(daily), weekly: Number(weekly), monthly: Number(monthly) },
});

/** @param {UI.Values} values */
const manifest = (values) => ({ kind: "VMBackupPolicy", metadata: metadataOf(values), spec: specOf(values) });

/** @type {UI.Form} */
const form = {
  intro: "The first backups start at once. They are encrypted, so have an administrator download the keys.",
  fields: [nameField, labelsField, ...fields({})],
  submit: (values) => create("VMBackupPolicy", manifest(values)),
  submitLabel: "Create VM backup policy",
  equivalent: (values) => toYAML(manifest(values)),
};

/** @param {UI.TabProps<"VMBackupPolicy">} props */
function Overview({ object: { spec, status } }) {
  const { schedule = defaultSchedule, retention = defaultRetention } = spec;
  const unprotected = status.unprotected?.map(
    (name) => html`<${ObjectLink} key=${name} to=${{ kind: "VirtualMachine", name }} tab="backups" />`,
  );
  const facts = {
    Selects: spec.selector || "All VMs that belong to no tenant",
    "Matching VMs": String(status.virtualMachines ?? 0),
    "Without a recent, good backup": unprotected && html`<div class="row">${unprotected}</div>`,
    Schedule: schedules[schedule] ?? schedule,
    "Next backup": spec.paused ? "Paused" : time(status.nextAt),
    Keeps: rules
      .filter(([rule]) => retention[rule])
      .map(([rule, adjective]) => `${retention[rule]} ${adjective}`)
      .join(", "),
  };
  return html`<${Card} title="Policy"><${Facts} of=${facts} /><//>`;
}

/** @type {UI.Views} */
export const backupPolicyViews = {
  VMBackupPolicy: {
    New: () => html`<${PageForm} ...${form} />`,
    manifest,
    Overview,
    actions: (target, object) => [
      {
        ...patchSpec(target, object, specOf, fields),
        label: "Edit policy",
        submitLabel: "Save",
        visible: true,
        intro: "The policy deletes those of its backups that no rule keeps.",
      },
      {
        ...patchSpec(target, object, () => ({ paused: !object.spec.paused })),
        label: object.spec.paused ? "Resume" : "Pause",
        visible: object.spec.paused,
        intro: "A paused policy neither takes nor deletes backups.",
      },
      downloadKeys,
    ],
    deletion: () => ({ danger: "The policy will take no more backups. Those that it has taken are kept." }),
  },
};
