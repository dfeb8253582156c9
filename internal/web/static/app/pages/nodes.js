import { html } from "../../lib/core.js";
import { joinInstructions, labelsField, nameField } from "../actions.js";
import { api, withQuery } from "../api.js";
import { unlessChanged } from "../conflicts.js";
import { ActionButton } from "../form.js";
import { cli, label, labelsFlag, parseLabels, toYAML } from "../format.js";
import { createPage, exists, objectPath, subresourcePath } from "../kinds.js";
import { ObjectCard } from "../list.js";
import { useLoader } from "../live.js";
import { can } from "../store.js";
import { Card, Facts, Loaded, Notice, time } from "../ui.js";
import { addNodes, ValueStates } from "./fleet.js";
import { Config, nodeConfigName, Operations } from "./streams.js";

/**
 * Creates an enrollment token, and returns the instructions for using it.
 * @param {() => Promise<API.NodeEnrollment>} createToken
 */
async function enroll(createToken) {
  const instructions = await joinInstructions("node");
  const { node_id: node, enrollment_token: token, token_expires_at: expires, warning } = await createToken();
  return html`${warning && html`<${Notice} health="warning">Warning: ${warning}.<//>`} ${instructions({ node, token })}
    <p class="muted">It expires ${time(expires)}.</p>`;
}

/** @type {UI.DialogAction} */
export const addNode = {
  label: "Enroll node",
  primary: true,
  intro: "Registers a Linux machine that runs streams, and creates its enrollment token.",
  fields: [{ ...nameField, path: "node_id" }, labelsField],
  submit: (values) => enroll(() => api.post("/nodes", { node_id: values.name, labels: parseLabels(values.labels) })),
  equivalent: (values) => cli("create", "node", values.name || "NAME", { labels: labelsFlag(values.labels) }),
};

/**
 * @param {UI.Ref<"Node">} target
 * @param {Record<string, string | null>} labels
 */
const setLabels = (target, labels) =>
  api.patch(objectPath(target), { labels }, { headers: { "Content-Type": "application/json" } });

/** @param {API.Node} node */
function replicaPolicy(node) {
  if (node.drain) return "Draining";
  return node.unschedulable ? "Cordoned" : "Accepted";
}

/** @param {UI.TabProps<"Node">} props */
function Overview({ target: { name: parent }, object: node }) {
  const facts = {
    State: html`${label(node.state)} since ${time(node.since)}`,
    "Last report": time(node.last_report_at),
    Agent: node.agent_version,
    Replicas: replicaPolicy(node),
    Capabilities: node.capabilities?.join(", "),
    "Unconfirmed labels": node.unconfirmed_labels?.join(", "),
  };
  const create = html`<${ActionButton}
    small
    action=${{ label: "Create stream", href: createPage("Stream", { parent }) }}
  />`;
  return html`
    <${Card} title="Node"><${Facts} of=${facts} /><//>
    <${ObjectCard}
      title="Streams"
      kind="Stream"
      filter=${{ parent }}
      actions=${create}
      more=${withQuery("/ui/streams", { parent })}
    />
    <${ValueStates} title="Secrets and fleet variables" rows=${node.values} />
  `;
}

/** @param {UI.TabProps<"Node">} props */
function NodeConfig({ target: { name: parent } }) {
  /** @type {UI.Ref<"Stream">} */
  const target = { kind: "Stream", parent, name: nodeConfigName };
  /** @param {HTTP.ObjectRoute<"Stream">} url */
  async function load(url) {
    const configured = await exists(target);
    return configured ? api.get(url) : {};
  }
  return html`<${Loaded} query=${useLoader(objectPath(target), load)}
    >${(object) => html`<${Config} target=${target} object=${object} />`}<//
  >`;
}

/**
 * @param {UI.Ref<"Node">} target
 * @param {API.Node} node
 * @returns {UI.DialogAction}
 */
function editLabels(target, node) {
  const removed = Object.fromEntries(Object.keys(node.labels).map((name) => [name, null]));
  /** @param {UI.Values} values */
  const changes = (values) =>
    Object.entries({ ...removed, ...parseLabels(values.labels) }).filter(
      ([name, value]) => node.labels[name] !== value,
    );
  return {
    label: "Edit labels",
    visible: true,
    intro: "Rollouts select nodes by their labels.",
    fields: [
      {
        ...labelsField,
        value: Object.entries(node.labels)
          .map((pair) => pair.join("="))
          .join(", "),
      },
    ],
    submit: unlessChanged(target, node, {
      format: ({ labels }) => toYAML(labels),
      conflicts: (seen, latest, values) => changes(values).some(([name]) => seen.labels[name] !== latest.labels[name]),
      write: (_, values) => setLabels(target, Object.fromEntries(changes(values))),
    }),
    equivalent: (values) =>
      cli(
        "label",
        "node",
        target.name,
        { overwrite: true },
        ...changes(values).map(([name, value]) => (value === null ? `${name}-` : `${name}=${value}`)),
      ),
  };
}

/**
 * @param {UI.Ref<"Node">} target
 * @param {API.Node} node
 * @returns {UI.Actions}
 */
function drainActions(target, node) {
  /**
   * @param {string} label
   * @param {string} intro
   * @param {API.NodePatch} change
   */
  const action = (label, intro, change) => ({
    label,
    intro,
    title: `${label} ${target.name}`,
    submit: () => api.patch(objectPath(target), change, { headers: { "Content-Type": "application/json" } }),
    equivalent: () => cli(label.toLowerCase(), "node", target.name),
  });
  return [
    !node.drain &&
      action("Drain", "Moves the node's replicas to other nodes. Its other streams keep running.", { drain: true }),
    node.drain || node.unschedulable
      ? action("Uncordon", "The node takes replicas again, and its drain ends.", { drain: false, unschedulable: false })
      : action("Cordon", "The node takes no new replicas. Its streams keep running.", { unschedulable: true }),
  ];
}

/**
 * @param {UI.Ref<"Node">} target
 * @param {API.Node} node
 * @returns {UI.DialogAction}
 */
function confirmLabels(target, node) {
  const entries = Object.entries(node.labels).filter(([name]) => node.unconfirmed_labels?.includes(name));
  const pairs = entries.map((entry) => entry.join("="));
  return {
    label: "Confirm labels",
    intro: `The agent chose ${pairs.join(", ")}. Once confirmed, these labels obtain secrets and fleet variables.`,
    async submit() {
      await setLabels(target, Object.fromEntries(entries));
    },
    equivalent: () => cli("label", "node", target.name, ...pairs),
  };
}

/** @type {UI.Views} */
export const nodeViews = {
  Node: {
    Overview,
    Requests: ({ target }) => html`<${Operations} node=${target.name} />`,
    listActions: () => [addNode, addNodes, { label: "Node tokens", href: "/ui/node-tokens", role: "view" }],
    bulk: ["Cordon", "Uncordon", "Delete"],
    setLabels,
    tabs: () => ({ config: ["Configuration", NodeConfig] }),
    actions: (target, node) => [
      editLabels(target, node),
      ...drainActions(target, node),
      node.unconfirmed_labels?.length && confirmLabels(target, node),
      {
        label: "New enrollment token",
        intro: "Using the new token revokes the node's current credentials.",
        submit: () => enroll(() => api.post(subresourcePath(target, "enrollment"), {})),
        equivalent: () => cli("enroll", "node", target.name),
      },
    ],
    deletion: (target) => ({
      danger:
        "The node's streams will be stopped and removed with their local state, and its agent loses access. " +
        "Buffered messages and dead letters must be delivered or purged first, unless the node is lost.",
      confirm: target.name,
      dryRun: undefined, // the Hub's routes have none
      fields: [
        {
          name: "force",
          type: "checkbox",
          label: "The node is lost: do not wait for its streams to stop",
          when: () => can("admin"),
        },
      ],
    }),
  },
};
