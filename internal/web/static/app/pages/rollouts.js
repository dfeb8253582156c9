import { html } from "../../lib/core.js";
import { create, nameField, patchSpec } from "../actions.js";
import { withQuery } from "../api.js";
import { SourceEditor } from "../editor.js";
import { cli, count, label, toYAML } from "../format.js";
import { ObjectCard } from "../list.js";
import { update } from "../manifest.js";
import { can, toast } from "../store.js";
import { Bar, Card, Facts, link, Loaded, Steps, Table } from "../ui.js";
import { engineField, exampleConfig, lintConfig, useConfig } from "./streams.js";

function manifest(config, { name, selector, engine, canary, waves, soak }) {
  const amounts = waves.split(/[\s,]+/).filter(Boolean);
  const spec = {
    selector: selector || undefined,
    canary: canary || undefined,
    waves: amounts.length ? amounts : undefined,
    soakSeconds: soak ? Number(soak) : undefined,
    engine,
    config,
  };
  return { kind: "Rollout", metadata: { name }, spec };
}

const New = () => html`
  <${SourceEditor}
    id="new-rollout"
    name="Configuration"
    creating
    source=${exampleConfig}
    fields=${[
      nameField,
      { name: "selector", label: "Node selector", path: "spec.selector", placeholder: "All nodes" },
      engineField,
      {
        name: "canary",
        label: "Canary",
        path: "spec.canary",
        placeholder: "1",
        help: "Nodes in the first wave, as a number or percentage.",
      },
      {
        name: "waves",
        label: "Later waves",
        path: "spec.waves",
        placeholder: "None",
        help: "Cumulative, such as 25%, 50%. A final wave covers the rest.",
      },
      {
        name: "soak",
        label: "Soak time (seconds)",
        type: "number",
        path: "spec.soakSeconds",
        placeholder: "30",
        attributes: { min: 0 },
      },
    ]}
    lint=${lintConfig}
    save=${(config, v) => create("Rollout", manifest(config, v))}
    saveLabel="Start rollout"
    equivalent=${(config, v) => toYAML(manifest(config, v))}
  />
`;

/** Returns a label for each wave that has nodes. */
function waveLabels({ canary = "1", waves = [] }, total) {
  const size = (amount) =>
    Math.min(total, String(amount).endsWith("%") ? Math.ceil((parseInt(amount) * total) / 100) : Number(amount));
  const labels = [];
  let covered = 0;
  for (const [i, end] of [canary, ...waves, total].map(size).entries()) {
    if (end <= covered) continue;
    labels.push(`${i === 0 ? "Canary" : `Wave ${labels.length + 1}`}: ${count(end - covered, "node")}`);
    covered = end;
  }
  return labels;
}

function Overview({ target, object: { spec, status } }) {
  const { total = 0, ...states } = status.nodes ?? {};
  const labelSelector = `rollout=${target.name}`;
  const waves = waveLabels(spec, total);
  const current = status.phase === "completed" ? waves.length : (status.wave ?? 0) - 1;
  const facts = {
    Phase: label(status.phase),
    Waves: waves.length > 0 && html`<${Steps} steps=${waves} current=${current} failed=${Boolean(status.failure)} />`,
    Nodes: Object.entries(states)
      .filter(([, n]) => n)
      .map(([state, n]) => `${n} ${state}`)
      .join(", "),
    Selector: spec.selector || "All nodes",
    Version: status.current?.configVersion,
    "Last completed": status.stable?.configVersion,
  };
  const problems = [status.failure ?? [], status.problems ?? []].flat();
  const columns = [
    ["Node", (p) => link("Node", p.node)],
    ["Reason", (p) => label(p.reason)],
    ["Message", (p) => p.message],
  ];
  return html`
    <${Card} title="Progress"
      ><${Facts} of=${facts} />
      <div class="padded"><${Bar} format=${String} name="Nodes updated" value=${states.updated} max=${total} /></div
    ><//>
    ${problems.length > 0 && html`<${Card} title="Problems"><${Table} columns=${columns} rows=${problems} /><//>`}
    <${ObjectCard}
      title="Streams"
      kind="Stream"
      filter=${{ labelSelector, sort: "health" }}
      more=${withQuery("/ui/streams", { labelSelector })}
      empty="No node has the stream yet."
    />
  `;
}

function Config({ target, object }) {
  return html`
    <${Loaded} query=${useConfig(object.spec.configVersion)}>
      ${({ content, engine, config_version: base }) => html`
        <${SourceEditor}
          id="rollout:${object.metadata.uid}"
          name="Configuration"
          source=${content}
          readOnly=${!can("edit")}
          lint=${(text) => lintConfig(text, { engine })}
          save=${async (config) => {
            const change = (o) => ({
              ...o,
              spec: { ...o.spec, configVersion: undefined, config, engine, state: "running" },
            });
            await update(target, { format: (o) => o.spec.configVersion, base, change });
            toast("Rolling out the new version.");
          }}
          saveLabel="Roll out"
          equivalent=${() => cli("rollout", "start", target.name, "-f", "FILE")}
        />
      `}
    <//>
  `;
}

function actions(target, { spec, status }) {
  const action = (label, intro, change, visible) => ({
    label,
    intro,
    visible,
    title: `${label}: ${target.name}`,
    ...patchSpec(target, () => change),
  });
  const running = (spec.state ?? "running") === "running";
  const retriable = status.phase === "rolledBack" || status.nodes?.failed || status.nodes?.overridden;
  return [
    running
      ? action("Pause", "No more nodes are updated until you resume.", { state: "paused" }, true)
      : action("Resume", "The rollout continues.", { state: "running" }, true),
    retriable &&
      action("Retry", "Failed and overridden nodes are updated again.", { retries: (spec.retries ?? 0) + 1 }, true),
    spec.state !== "canceled" &&
      action("Cancel rollout", "Every node keeps the version that it has now.", { state: "canceled" }),
  ];
}

export const rolloutViews = {
  Rollout: {
    New,
    Overview,
    actions,
    tabs: () => ({ config: ["Configuration", Config] }),
    deletion: () => ({
      danger:
        "The rollout and its progress will be deleted. Its streams keep running, but nodes that join no longer get them.",
    }),
  },
};
