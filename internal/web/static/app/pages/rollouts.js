import { html } from "../../lib/core.js";
import { create, nameField, patchSpec } from "../actions.js";
import { api, withQuery } from "../api.js";
import { withLatest } from "../conflicts.js";
import { SourceEditor } from "../editor.js";
import { cli, count, label, toYAML } from "../format.js";
import { objectPath } from "../kinds.js";
import { ObjectCard } from "../list.js";
import { can, toast } from "../store.js";
import { Bar, Card, Facts, link, Loaded, Steps, Table } from "../ui.js";
import { checkConfig, engineField, exampleConfig, lintConfig, useConfig } from "./streams.js";

/** @typedef {UI.Values<Pick<API.RolloutSpec, "engine">>} RolloutValues */

/** @type {UI.Field} */
const replicasField = {
  name: "replicas",
  label: "Replicas",
  type: "number",
  path: "spec.replicas",
  placeholder: "One on each selected node",
  help: "Replicas move when their node fails, and stop if the server is unreachable for about 40 seconds.",
  attributes: { min: 0 },
};

/**
 * @param {RolloutValues} values
 * @param {string} config
 */
function manifest({ name, selector, replicas, engine, canary, waves, soak }, config) {
  const amounts = waves.split(/[\s,]+/).filter(Boolean);
  const spec = {
    selector: selector || undefined,
    replicas: replicas ? Number(replicas) : undefined,
    canary: canary || undefined,
    waves: amounts.length ? amounts : undefined,
    soakSeconds: soak ? Number(soak) : undefined,
    engine,
    config,
  };
  return { kind: "Rollout", metadata: { name }, spec };
}

/**
 * @param {string} config
 * @param {RolloutValues} values
 */
const start = (config, values) => create("Rollout", manifest(values, config));

/**
 * @param {string} config
 * @param {RolloutValues} values
 */
const equivalent = (config, values) => toYAML(manifest(values, config));

const New = () => html`
  <${SourceEditor}
    name="Configuration"
    creating
    source=${exampleConfig}
    fields=${[
      nameField,
      { name: "selector", label: "Node selector", path: "spec.selector", placeholder: "All nodes" },
      replicasField,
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
    save=${start}
    saveLabel="Start rollout"
    equivalent=${equivalent}
  />
`;

/**
 * Returns a label for each wave that has nodes.
 * @param {API.RolloutSpec} spec
 * @param {number} total
 */
function waveLabels({ canary = "1", waves = [] }, total) {
  /** @param {string} amount */
  function size(amount) {
    const nodes = amount.endsWith("%") ? Math.ceil((parseInt(amount) * total) / 100) : Number(amount);
    return Math.min(total, nodes);
  }
  const labels = [];
  let covered = 0;
  for (const [i, end] of [canary, ...waves, "100%"].map(size).entries()) {
    if (end <= covered) continue;
    labels.push(`${i === 0 ? "Canary" : `Wave ${labels.length + 1}`}: ${count(end - covered, "node")}`);
    covered = end;
  }
  return labels;
}

/**
 * @param {API.RolloutComparison} comparison
 * @param {"delivered" | "failed"} outcome
 */
function shares({ before, after }, outcome) {
  return [before, after].map((f) => `${f[outcome]} of ${f.delivered + f.filtered + f.failed}`).join(" → ");
}

/** @param {{ comparisons: API.RolloutComparison[] }} props */
function Comparisons({ comparisons }) {
  /** @type {UI.Columns<API.RolloutComparison>} */
  const columns = [
    ["Node", (c) => link("Node", c.node)],
    ["Received per second", (c) => [c.before, c.after].map((f) => f.receivedPerSecond.toFixed(2)).join(" → ")],
    ["Delivered", (c) => shares(c, "delivered")],
    ["Failed", (c) => shares(c, "failed")],
    ["Verdict", (c) => `${label(c.verdict)}: ${c.message}`],
  ];
  return html`<${Card} title="Messages before and after"><${Table} columns=${columns} rows=${comparisons} /><//>`;
}

/** The reasons for a halt that an operator can accept. */
const acceptable = ["throughput_dropped", "no_baseline", "outage", "node_lost"];

/** @param {{replicas: API.RolloutReplicas}} props */
function Replicas({ replicas: { running, desired, placements = [] } }) {
  /** @type {UI.Columns<API.ReplicaPlacement>} */
  const columns = [
    ["Node", (p) => link("Node", p.node)],
    ["State", (p) => label(p.state)],
    ["Message", (p) => p.message],
  ];
  const title = `Replicas: ${running} of ${desired} running`;
  return html`<${Card} title=${title}><${Table} columns=${columns} rows=${placements} /><//>`;
}

/** @param {UI.TabProps<"Rollout">} props */
function Overview({ target, object: { spec, status } }) {
  const { total = 0, ...states } = status.nodes ?? {};
  const labelSelector = `freehold.dev/rollout=${target.name}`;
  const waves = waveLabels(spec, total);
  const current = status.phase === "completed" ? waves.length : (status.wave ?? 0) - 1;
  const facts = {
    Phase: status.halt ? `${label(status.phase)} (halted)` : label(status.phase),
    Waves: waves.length > 0 && html`<${Steps} steps=${waves} current=${current} failed=${Boolean(status.failure)} />`,
    Nodes: Object.entries(states)
      .filter(([, n]) => n)
      .map(([state, n]) => `${n} ${state === "restored" ? "restored or never changed" : state}`)
      .join(", "),
    Selector: spec.selector || "All nodes",
    Version: status.current?.configVersion,
    "Failed on": link("Node", status.failure?.node),
    "Halted at": link("Node", status.halt?.node),
    "Last completed": status.stable?.configVersion,
  };
  const { problems = [], comparisons = [] } = status;
  /** @type {UI.Columns<API.RolloutProblem>} */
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
    ${status.replicas && html`<${Replicas} replicas=${status.replicas} />`}
    ${problems.length > 0 && html`<${Card} title="Problems"><${Table} columns=${columns} rows=${problems} /><//>`}
    ${comparisons.length > 0 && html`<${Comparisons} comparisons=${comparisons} />`}
    <${ObjectCard}
      title="Streams"
      kind="Stream"
      filter=${{ labelSelector, sort: "health" }}
      more=${withQuery("/ui/streams", { labelSelector })}
      empty="No node has the stream yet."
    />
  `;
}

/** @param {UI.TabProps<"Rollout">} props */
function Config({ target, object }) {
  const paused = object.spec.state === "paused";
  /**
   * @param {string} config
   * @param {string} base
   * @param {API.ConfigVersion["engine"]} engine
   */
  async function save(config, base, engine) {
    const { spec } = await withLatest(target, async ({ metadata: { resourceVersion }, spec }) => {
      await checkConfig(spec.configVersion, base);
      // Without a state, a paused rollout stays paused and a canceled one starts again.
      return api.patch(objectPath(target), {
        metadata: { resourceVersion },
        spec: { configVersion: null, state: null, config, engine: /** @type {API.RolloutSpec["engine"]} */ (engine) },
      });
    });
    toast(
      spec.state === "paused"
        ? "Saved. The new version is rolled out when you resume."
        : "Rolling out the new version.",
    );
  }
  return html`
    <${Loaded} query=${useConfig(object.spec.configVersion)}>
      ${({ content = "", engine }) => html`
        <${SourceEditor}
          name="Configuration"
          source=${content}
          readOnly=${!can("edit")}
          lint=${(text) => lintConfig(text, { engine })}
          save=${(config, _, base) => save(config, base, engine)}
          saveLabel=${paused ? "Save" : "Roll out"}
          equivalent=${paused ? undefined : () => cli("rollout", "start", target.name, "-f", "FILE")}
        />
      `}
    <//>
  `;
}

/**
 * @param {UI.Ref<"Rollout">} target
 * @param {API.Rollout} rollout
 * @returns {UI.Actions}
 */
function actions(target, rollout) {
  const { spec, status } = rollout;
  /**
   * @template {API.RolloutSpec} Patch
   * @param {string} label
   * @param {string} intro
   * @param {(spec: API.RolloutSpec) => HTTP.Exact<Patch, API.RolloutSpec>} change
   * @param {(string | UI.Flags)[]} args The subcommand of "freehold rollout", and its flags.
   * @param {boolean} [visible]
   */
  const action = (label, intro, change, args, visible) => ({
    ...patchSpec(target, rollout, (_, spec) => change(spec)),
    label,
    intro,
    visible,
    title: `${label}: ${target.name}`,
    equivalent: () => cli("rollout", args[0], target.name, ...args.slice(1)),
  });
  /** @param {API.RolloutSpec["state"]} state */
  const setState = (state) => () => ({ state });
  const running = (spec.state ?? "running") === "running";
  const retriable =
    status.phase === "rolledBack" || status.reverted || status.nodes?.failed || status.nodes?.overridden;
  const stable = status.stable?.configVersion;
  return [
    running
      ? action(
          "Pause",
          "No more nodes are updated until you resume.",
          setState("paused"),
          ["pause"],
          status.phase === "progressing" || status.phase === "restarting",
        )
      : action("Resume", "The rollout continues.", setState("running"), ["resume"], true),
    status.halt &&
      acceptable.includes(status.halt.reason) &&
      action(
        "Accept and continue",
        `The rollout continues despite the result on ${status.halt.node}: ${status.halt.message}.`,
        ({ accepts = 0 }) => ({ accepts: accepts + 1 }),
        ["accept"],
        true,
      ),
    retriable &&
      action(
        "Retry",
        "Failed, reverted and overridden nodes are updated again.",
        ({ retries = 0 }) => ({ retries: retries + 1 }),
        ["retry"],
        true,
      ),
    stable &&
      stable !== spec.configVersion &&
      action(
        `Return to ${stable}`,
        `Rolls out ${stable}, the last version that completed, instead of ${spec.configVersion}.`,
        () => ({ configVersion: stable, state: "running" }),
        ["start", { "config-version": stable }],
        true,
      ),
    stable &&
      action(
        "Restart streams",
        "The running streams restart in waves, and read their variables and secrets again. A failure halts the restart.",
        ({ restarts = 0 }) => ({ restarts: restarts + 1 }),
        ["restart"],
      ),
    spec.state !== "canceled" &&
      action("Cancel rollout", "Every node keeps the version that it has now.", setState("canceled"), ["cancel"]),
  ];
}

/** @type {UI.Views} */
export const rolloutViews = {
  Rollout: {
    New,
    manifest,
    Overview,
    actions,
    tabs: () => ({ config: ["Configuration", Config] }),
    deletion: () => ({
      danger:
        "The rollout and its progress will be deleted. Its streams keep running, but nodes that join no longer get them.",
    }),
  },
};
