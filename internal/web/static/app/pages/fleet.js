// Node tokens, secrets and fleet variables.
import { html } from "../../lib/core.js";
import { create, joinInstructions, labelsField, metadataOf, nameField, optionalName } from "../actions.js";
import { api } from "../api.js";
import { cli, count, label, labelsFlag } from "../format.js";
import { objectPath, pageOf } from "../kinds.js";
import { Card, Facts, Table, time } from "../ui.js";

/** @typedef {"Secret" | "FleetVariable"} ValueKind */

const millisecondsPerHour = 3600 * 1000;
const positive = { type: "number", required: true, attributes: { min: 1 } };

/** @type {UI.DialogAction} */
export const addNodes = {
  label: "Create node token",
  visible: true,
  intro: "Many machines can join with one token. They inherit its labels, and get the secrets that select them.",
  fields: [
    optionalName,
    labelsField,
    { ...positive, name: "uses", label: "Maximum number of nodes", path: "spec.maxUses", value: "100" },
    { ...positive, name: "hours", label: "Lifetime in hours", path: "spec.expiresAt", value: "24" },
  ],
  equivalent: ({ name, labels, uses, hours }) =>
    cli("create", "node-token", name || undefined, { labels: labelsFlag(labels), "max-uses": uses, ttl: `${hours}h` }),
  async submit(values) {
    const instructions = await joinInstructions("node");
    const expiresAt = new Date(Date.now() + Number(values.hours) * millisecondsPerHour).toISOString();
    const spec = { maxUses: Number(values.uses), expiresAt };
    const { status } = await api.post("/node-tokens", { metadata: metadataOf(values), spec });
    return instructions({ token: status.token });
  },
};

/**
 * A table of the values of one node, or of the nodes of one value.
 * @param {{ title: string, rows?: API.ValueOnNode[] | null, byNode?: boolean }} props
 */
export function ValueStates({ title, rows, byNode }) {
  if (!rows?.length) return null;
  /** @type {UI.Columns<API.ValueOnNode>} */
  const columns = [
    byNode && ["Node", (v) => html`<a href=${pageOf({ kind: "Node", name: v.node })}>${v.node}</a>`],
    !byNode && ["Used as", (v) => referenceTo(v.kind, v.name)],
    !byNode && ["From", (v) => html`<a href=${pageOf({ kind: v.kind, name: v.object })}>${v.object}</a>`],
    ["State", (v) => label(v.state)],
    ["Reason", (v) => v.message],
  ];
  return html`<${Card} title=${title}><${Table} columns=${columns} rows=${rows} /><//>`;
}

/**
 * @param {ValueKind} kind
 * @param {string} [name]
 */
const referenceTo = (kind, name) => (kind === "Secret" ? `\${secret:${name}}` : `\${${name}}`);

/** @param {UI.TabProps<ValueKind>} props */
function Overview({ target, object: { spec, status } }) {
  const restart = status.lastRestart;
  const rollouts = restart?.rollouts?.map((name) => `rollout ${name}`) ?? [];
  const facts = {
    "Used as": referenceTo(target.kind, spec.name),
    Value: spec.value ?? "Cannot be read",
    Set: time(status.setAt),
    Selector: spec.selector || "All nodes",
    Priority: spec.priority,
    "Stored on": `${status.nodes?.current ?? 0} of ${count(status.nodes?.selected ?? 0, "node")}`,
    "Last restart": restart && [count(restart.streams ?? 0, "stream"), ...rollouts].join(", "),
    "Restart progress": restart?.message,
    "Not restarted": restart?.skipped?.join("; "),
  };
  return html`
    <${Card} title="Value"><${Facts} of=${facts} /><//>
    <${ValueStates} title="Nodes that do not use it" rows=${status.exceptions} byNode />
  `;
}

/**
 * A password input would drop the line breaks of a certificate or key.
 * @param {ValueKind} kind
 * @returns {UI.Field}
 */
const valueField = (kind) => ({
  name: "value",
  label: "Value",
  path: "spec.value",
  type: "textarea",
  required: kind === "Secret",
  attributes: { autocomplete: "off", spellcheck: false },
});

/**
 * Returns the command that sets a value. It does not contain that of a secret.
 * @param {ValueKind} kind
 * @param {API.FleetValueSpec} spec
 * @param {boolean} [restart]
 * @param {boolean} [immediate]
 */
function setCommand(kind, { name, selector, value }, restart, immediate) {
  const flags = { selector: selector || undefined, "all-nodes": !selector, restart, immediate: restart && immediate };
  if (kind === "Secret") return cli("set", "secret", name, { ...flags, "from-file": "FILE" });
  return cli("set", "variable", `${name}=${value}`, flags);
}

/**
 * @param {ValueKind} kind
 * @returns {UI.DialogAction}
 */
function createValue(kind) {
  /** @param {UI.Values} values */
  const specOf = ({ name, usedAs, selector, value }) => ({ name: usedAs || name, selector, value });
  return {
    label: kind === "Secret" ? "Create secret" : "Create fleet variable",
    primary: true,
    fields: [
      nameField,
      { name: "usedAs", label: "Used as", path: "spec.name", help: "What configs call it. Defaults to the name." },
      {
        name: "selector",
        label: "Node selector",
        path: "spec.selector",
        placeholder: "All nodes",
        help: "Labels that an agent chose never make its node match.",
      },
      valueField(kind),
    ],
    submit: (values) => create(kind, { metadata: metadataOf(values), spec: specOf(values) }),
    equivalent: (values) => setCommand(kind, specOf(values)),
  };
}

/**
 * @param {UI.Ref<ValueKind>} target
 * @param {API.FleetValue} object
 * @returns {UI.Actions}
 */
const actions = (target, { spec }) => [
  {
    label: "Set value",
    primary: true,
    fields: [
      { ...valueField(target.kind), value: spec.value },
      { name: "restart", type: "checkbox", label: "Restart the streams that use it" },
      {
        name: "immediate",
        type: "checkbox",
        label: "Store it on all nodes before their waves",
        help: "For when the old one no longer works.",
      },
    ],
    async submit({ value, restart, immediate }) {
      const latest = await api.get(objectPath(target));
      const restarts = restart ? (latest.spec.restarts ?? 0) + 1 : undefined;
      const delivery = immediate ? "immediate" : undefined;
      await api.patch(objectPath(target), { spec: { value, restarts, delivery } });
    },
    equivalent: ({ value, restart, immediate }) =>
      setCommand(target.kind, { ...spec, value }, Boolean(restart), Boolean(immediate)),
  },
];

/** @type {UI.Views} */
export const fleetViews = {
  Secret: { Overview, actions, listActions: () => [createValue("Secret")] },
  FleetVariable: { Overview, actions, listActions: () => [createValue("FleetVariable")] },
  NodeToken: { listActions: () => [addNodes] },
};
