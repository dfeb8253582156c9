import { html } from "../../lib/core.js";
import { joinInstructions, labelsField, nameField } from "../actions.js";
import { api, withQuery } from "../api.js";
import { unlessChanged } from "../conflicts.js";
import { ActionButton } from "../form.js";
import { cli, label, labelsFlag, parseLabels, toYAML } from "../format.js";
import { createPage, exists, objectPath } from "../kinds.js";
import { ObjectCard } from "../list.js";
import { useQuery } from "../live.js";
import { can } from "../store.js";
import { Card, Facts, Loaded, time } from "../ui.js";
import { Config, nodeConfigName, Operations } from "./streams.js";

async function enroll(url, body) {
  const instructions = await joinInstructions("node");
  const { node_id: node, enrollment_token: token, token_expires_at: expires } = await api.post(url, body);
  return html`${instructions(["freehold-agent", "enroll"], { node, token }, "freehold-agent run")}
    <p class="muted">It expires ${time(expires)}.</p>`;
}

export const addNode = {
  label: "Enroll node",
  primary: true,
  intro: "Registers a Linux machine that runs streams, and creates its enrollment token.",
  fields: [{ ...nameField, path: "node_id" }, labelsField],
  submit: (values) => enroll("/nodes", { node_id: values.name, labels: parseLabels(values.labels) }),
  equivalent: (values) => cli("create", "node", values.name || "NAME", { labels: labelsFlag(values.labels) }),
};

function Overview({ target: { name: parent }, object: node }) {
  const facts = {
    State: html`${label(node.state)} since ${time(node.since)}`,
    "Last report": time(node.last_report_at),
    Agent: node.agent_version,
    Capabilities: node.capabilities.join(", "),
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
  `;
}

function NodeConfig({ target: { name: parent } }) {
  const target = { kind: "Stream", parent, name: nodeConfigName };
  async function load(url) {
    const configured = await exists(target);
    return configured ? api.get(url) : {};
  }
  return html`<${Loaded} query=${useQuery(objectPath(target), { load })}
    >${(object) => html`<${Config} target=${target} object=${object} />`}<//
  >`;
}

function editLabels(target, node) {
  const removed = Object.fromEntries(Object.keys(node.labels).map((name) => [name, null]));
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
      write: (_, values) =>
        api.patch(objectPath(target), { labels: Object.fromEntries(changes(values)) }, "application/json"),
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

export const nodeViews = {
  Node: {
    Overview,
    Events: ({ target }) => html`<${Operations} node=${target.name} />`,
    listActions: () => [addNode],
    tabs: () => ({ config: ["Configuration", NodeConfig] }),
    actions: (target, node) => [
      editLabels(target, node),
      {
        label: "New enrollment token",
        intro: "Using the new token revokes the node's current credentials.",
        submit: () => enroll(`${objectPath(target)}/enrollment`, {}),
        equivalent: () => cli("enroll", "node", target.name),
      },
    ],
    deletion: (target) => ({
      danger: "The node's streams will be stopped and removed with their local state, and its agent loses access.",
      confirm: target.name,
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
