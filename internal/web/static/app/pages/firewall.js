// The firewall of a VM.
import { html, useLayoutEffect, useState } from "../../lib/core.js";
import { patchSpec } from "../actions.js";
import { api, fieldError, withQuery } from "../api.js";
import { ActionButton } from "../form.js";
import { splitList } from "../format.js";
import { objectPath } from "../kinds.js";
import { Card, Empty, Icon, Notice, Table, useElement } from "../ui.js";

/**
 * The input for one direction. Each key is a stored rule as JSON, or the ID of a new one. Each value is a
 * Row as JSON, or empty if it was removed. In this form, patchSpec merges concurrent changes rule by rule.
 * @typedef {Record<string, string>} Rows
 */
/** @typedef {Omit<API.FirewallRule, "prefixes"> & { prefixes?: string }} Row */

const protocols = { tcp: "TCP", udp: "UDP", icmp: "ICMP", any: "Any protocol" };

/** @type {API.Firewall} */
const suggested = { ingress: [{ protocol: "tcp", ports: "22" }], egress: [{ protocol: "any" }] };

/** @param {Pick<Row, "protocol">} rule */
const hasPorts = ({ protocol }) => protocol === "tcp" || protocol === "udp";

/** @param {API.FirewallRule[]} [rules] */
const toRows = (rules = []) =>
  Object.fromEntries(
    rules.map((rule) => [JSON.stringify(rule), JSON.stringify({ ...rule, prefixes: rule.prefixes?.join(", ") })]),
  );

/** @param {string} text An address or a prefix. */
function toPrefix(text) {
  if (text.includes("/")) return text;
  return `${text}/${text.includes(":") ? 128 : 32}`;
}

/**
 * @param {string} json
 * @returns {API.FirewallRule}
 */
function toRule(json) {
  /** @type {Row} */
  const row = JSON.parse(json);
  const ports = hasPorts(row) ? row.ports?.trim() : "";
  const prefixes = splitList(row.prefixes ?? "").map(toPrefix);
  return { ...row, ports: ports || undefined, prefixes: prefixes.length > 0 ? prefixes : undefined };
}

/** @param {Rows} rows */
const toRules = (rows) => Object.values(rows).filter(Boolean).map(toRule);

/** @param {{ name: string, row: Row, onChange(row: Row): void, onRemove(): void }} props */
const Rule = ({ name, row, onChange, onRemove }) => html`
  <div class="rule">
    <select
      aria-label="Protocol of ${name}"
      value=${row.protocol}
      onInput=${(e) => onChange({ ...row, protocol: /** @type {Row["protocol"]} */ (e.currentTarget.value) })}
    >
      ${Object.entries(protocols).map(([value, text]) => html`<option value=${value}>${text}</option>`)}
    </select>
    <input
      aria-label="Ports of ${name}"
      placeholder="All ports"
      disabled=${!hasPorts(row)}
      value=${hasPorts(row) ? (row.ports ?? "") : ""}
      onInput=${(e) => onChange({ ...row, ports: e.currentTarget.value })}
    />
    <input
      aria-label="Addresses of ${name}"
      placeholder="All addresses"
      value=${row.prefixes ?? ""}
      onInput=${(e) => onChange({ ...row, prefixes: e.currentTarget.value })}
    />
    <button type="button" class="quiet" aria-label="Remove ${name}" onClick=${onRemove}><${Icon} name="x" /></button>
  </div>
`;

/** @param {string} direction */
function rulesControl(direction) {
  /** @param {{ value: Rows, onChange(value: Rows): void }} props */
  return function Rules({ value, onChange }) {
    const list = useElement();
    /** @type {{ current: HTMLButtonElement }} */
    const addButton = useElement();
    const [added, setAdded] = useState(0);
    useLayoutEffect(() => {
      if (added) [...list.current.querySelectorAll("select")].at(-1)?.focus();
    }, [added]);
    function add() {
      onChange({ ...value, [`new-${Object.keys(value).length}`]: JSON.stringify({ protocol: "tcp" }) });
      setAdded(added + 1);
    }
    /** @param {string} key */
    function remove(key) {
      onChange({ ...value, [key]: "" });
      addButton.current.focus();
    }
    const rows = Object.entries(value).filter(([, json]) => json);
    return html`<div class="rules" ref=${list}>
      ${rows.map(
        ([key, json], i) =>
          html`<${Rule}
            key=${key}
            name="${direction} rule ${i + 1}"
            row=${JSON.parse(json)}
            onChange=${(row) => onChange({ ...value, [key]: JSON.stringify(row) })}
            onRemove=${() => remove(key)}
          />`,
      )}
      <div class="row">
        <button type="button" class="small" ref=${addButton} onClick=${add}>Add ${direction} rule</button>
        ${rows.length === 0 && html`<mark>All ${direction} connections are blocked.</mark>`}
      </div>
    </div>`;
  };
}

/**
 * @param {API.VirtualMachineSpec} spec
 * @returns {UI.Field[]}
 */
function fields({ network }) {
  const { ingress, egress } = network?.firewall ?? suggested;
  /** @param {UI.Values} values */
  const when = (values) => Boolean(values.enabled);
  return [
    {
      name: "enabled",
      label: "Enable the firewall",
      type: "checkbox",
      value: Boolean(network?.firewall),
      help: "Only replies and the connections that a rule allows pass, in both directions.",
    },
    {
      name: "ingress",
      label: "Incoming connections",
      path: "spec.network.firewall.ingress",
      value: toRows(ingress),
      control: rulesControl("incoming"),
      item: "rule",
      help: "A port or range, such as 8000-8099, and source addresses, such as 192.0.2.0/24, 198.51.100.7.",
      when,
    },
    {
      name: "egress",
      label: "Outgoing connections",
      path: "spec.network.firewall.egress",
      value: toRows(egress),
      control: rulesControl("outgoing"),
      item: "rule",
      help: "The addresses are destinations. DNS needs a rule too.",
      when,
    },
  ];
}

/** @param {UI.Values<{ ingress: Rows, egress: Rows }>} values */
const patch = ({ enabled, ingress, egress }) => ({
  network: { firewall: enabled ? { ingress: toRules(ingress), egress: toRules(egress) } : null },
});

/**
 * The server answers the removal of a clone's firewall by returning to that of its source.
 * @param {UI.Ref<"VirtualMachine">} target
 */
async function checkRemovable(target) {
  const url = withQuery(objectPath(target), { dryRun: true });
  const { spec } = await api.patch(url, { spec: { network: { firewall: null } } });
  if (spec.network?.firewall) {
    throw fieldError(
      "enabled",
      "the VM inherits a firewall from its source; allow any protocol in both directions instead",
    );
  }
}

/** @param {UI.TabProps<"VirtualMachine">} props */
export function Firewall({ target, object }) {
  const form = patchSpec(target, object, patch, fields);
  /** @type {UI.DialogAction} */
  const edit = {
    ...form,
    label: "Edit firewall",
    submitLabel: "Save",
    async submit(values) {
      const isClone = object.spec.snapshot || object.spec.backup;
      if (!values.enabled && isClone) await checkRemovable(target);
      await form.submit(values);
    },
  };
  const firewall = object.spec.network?.firewall;
  /**
   * @param {string} direction
   * @param {string} peers
   * @param {API.FirewallRule[]} [rules]
   */
  function table(direction, peers, rules = []) {
    /** @type {UI.Columns<API.FirewallRule>} */
    const columns = [
      ["Protocol", (rule) => protocols[rule.protocol]],
      ["Ports", (rule) => rule.ports ?? "All"],
      [peers, (rule) => rule.prefixes?.join(", ") ?? "All addresses"],
    ];
    return html`<${Card} title="${direction} connections"
      ><${Table} columns=${columns} rows=${rules} empty="All are blocked."
    /><//>`;
  }
  const state = firewall ? "Only replies and the connections below pass." : "This VM has no firewall.";
  return html`
    ${object.status.nics && html`<${Notice} health="warning">A firewall does not apply to this VM's bridged interfaces.<//>`}
    <${Card} title="Firewall" actions=${html`<${ActionButton} small action=${edit} />`}><${Empty}>${state}<//><//>
    ${firewall && html`<div class="grid">${table("Incoming", "From", firewall.ingress)}${table("Outgoing", "To", firewall.egress)}</div>`}
  `;
}
