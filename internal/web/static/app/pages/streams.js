import { html } from "../../lib/core.js";
import { nameField } from "../actions.js";
import { api, ApiError, fieldError, path, send, withQuery } from "../api.js";
import { Chart } from "../chart.js";
import { SourceEditor } from "../editor.js";
import { ActionButton } from "../form.js";
import { bytes, cli, count, duration, label, number, toYAML } from "../format.js";
import { cliArgs, objectPath, pageOf, summaries } from "../kinds.js";
import { Filters } from "../list.js";
import { useQuery } from "../live.js";
import { Log } from "../log.js";
import { navigate, useParams } from "../router.js";
import { can, toast } from "../store.js";
import { Badge, Card, Diff, Empty, Facts, link, Loaded, pageNumber, Pager, Status, Table, time } from "../ui.js";

export const engineField = {
  name: "engine",
  label: "Engine",
  options: { benthos: "Bento pipeline", process: "Process" },
};

export const exampleConfig = `input:
  generate:
    interval: 1s
    mapping: root.at = now()
output:
  stdout: {}
`;

export async function lintConfig(content, { engine }) {
  const { lints, warnings = [] } = await api.post("/config-versions/validate", { engine, content });
  return [...lints, ...warnings.map((w) => ({ ...w, warning: true }))];
}

// Config versions never change.
const configs = new Map();

async function getConfig(version) {
  if (!configs.has(version)) configs.set(version, await api.get(path`/config-versions/${version}`));
  return configs.get(version);
}

export const useConfig = (version) => useQuery(version ?? null, { load: getConfig, keep: true });

/** Makes a request conditional on the generation of a stream. */
const ifUnchanged = (stream) => ({ headers: { "If-Match": `"generation-${stream.desired?.generation ?? 0}"` } });

const setDesired = (target, desired, options) => api.put(`${objectPath(target)}/desired-state`, desired, options);

const publish = async (engine, content) => (await api.post("/config-versions", { engine, content })).config_version;

function New({ parent }) {
  async function save(content, { node, name, engine }) {
    const target = { kind: "Stream", parent: node, name };
    if ((await api.get(summaries(target))).total > 0) throw fieldError("name", `already exists on ${node}`);
    const desired = { state: "running", config_version: await publish(engine, content) };
    await setDesired(target, desired, { headers: { "If-None-Match": "*" } }).catch(async (error) => {
      // A removed stream keeps its generation.
      const existing = error.status === 412 && (await api.get(objectPath(target)));
      if (existing.desired?.state !== "absent") throw error;
      return setDesired(target, desired, ifUnchanged(existing));
    });
    navigate(pageOf(target));
  }
  return html`
    <${SourceEditor}
      id="new-stream:${parent}"
      name="Configuration"
      creating
      source=${exampleConfig}
      fields=${[{ ...nameField, path: "stream_id" }, { name: "node", label: "Node", kind: "Node", value: parent, required: true }, engineField]}
      lint=${lintConfig}
      save=${save}
      saveLabel="Create stream"
      equivalent=${(config, { node, name, engine }) => toYAML({ kind: "Stream", node, metadata: { name }, spec: { engine, config } })}
    />
  `;
}

function Metrics({ target }) {
  const points = useQuery(`${objectPath(target)}/metrics/history`, { poll: 5000 }).data?.items ?? [];
  const now = useQuery(`${objectPath(target)}/metrics`, { poll: 5000 }).data;
  const of = (name) => points.map((point) => point[name]);
  const times = points.map((point) => new Date(point.time) / 1000);
  const rate = (n) => `${number(n)}/s`;
  const columns = [
    ["Component", (c) => html`<code>${c.label || c.path}</code>`],
    ["Type", (c) => c.type],
    [
      "Status",
      (c) =>
        html`<${Badge} health=${c.healthy ? "healthy" : "failing"}
          >${c.healthy ? "Healthy" : c.connected === false ? "Disconnected" : "Failing"}<//
        >`,
    ],
    ["Messages", (c) => number(c.messages)],
    ["Errors", (c) => number(c.errors)],
    ["Last error", (c) => c.last_error],
  ];
  const usage =
    now?.reported_at &&
    html`<span class="muted"
      >Up ${duration(now.uptime_seconds)} · ${bytes(now.memory_bytes)} memory · ${count(now.restarts, "restart")}</span
    >`;
  return html`
    <div class="grid">
      <${Chart}
        title="Throughput"
        times=${times}
        format=${rate}
        series=${[
          ["In", "blue", of("input_per_second")],
          ["Out", "green", of("output_per_second")],
        ]}
      />
      <${Chart} title="Errors" times=${times} format=${rate} series=${[["Errors", "red", of("errors_per_second")]]} />
    </div>
    <${Card} title="Components" actions=${usage}
      ><${Table} columns=${columns} rows=${now?.components ?? []} empty="The node has reported no components."
    /><//>
  `;
}

function Overview({ target, object: stream, summary }) {
  const [desired, observed] = [stream.desired ?? {}, stream.observed ?? {}];
  const compared = { State: "state", Version: "config_version", Generation: "generation" };
  const side = (of, other) =>
    Object.fromEntries(
      Object.entries(compared).map(([name, field]) => [
        name,
        other && of[field] !== other[field] ? html`<mark>${of[field] ?? "None"}</mark>` : (of[field] ?? "None"),
      ]),
    );
  const convergence = {
    State: html`<${Badge} health=${summary.health}>${label(stream.convergence)}<//>`,
    Since: time(stream.convergence_since),
    Reason: stream.convergence_reason && label(stream.convergence_reason),
    "Last healthy": stream.healthy_config_version,
    Rollout: link("Rollout", stream.rollout),
  };
  return html`
    <div class="cards">
      <${Card} title="Desired"><${Facts} of=${side(desired)} /><//>
      <${Card} title="Observed"
        ><${Facts} of=${{ ...side(observed, desired), Failure: observed.failure && label(observed.failure.code) }}
      /><//>
      <${Card} title="Convergence"><${Facts} of=${convergence} /><//>
    </div>
    ${!isNodeConfig(stream) && html`<${Metrics} target=${target} />`}
  `;
}

const isNodeConfig = (stream) => stream.stream_id === "__configuration__";

function Config({ target, object: stream }) {
  const query = useConfig(stream.desired?.config_version);
  if (!stream.desired?.config_version) return html`<${Card}><${Empty}>The stream has no desired configuration.<//><//>`;
  async function save(content, base, engine) {
    const latest = await api.get(objectPath(target));
    if ((await getConfig(latest.desired.config_version)).content !== base)
      throw new ApiError(409, "not deployed, because someone else has changed the stream");
    const version = await publish(engine, content);
    await setDesired(target, { state: latest.desired.state, config_version: version }, ifUnchanged(latest));
    toast(`Deploying ${version}.`);
  }
  return html`
    ${stream.rollout && html`<p>A change here overrides the rollout ${link("Rollout", stream.rollout)} on this node.</p>`}
    <${Loaded} query=${query}>
      ${({ content, engine }) => html`
        <${SourceEditor}
          id=${objectPath(target)}
          name="Configuration"
          source=${content}
          readOnly=${!can("edit") || isNodeConfig(stream)}
          lint=${(text) => lintConfig(text, { engine })}
          save=${(text, _, base) => save(text, base, engine)}
          saveLabel="Deploy"
          equivalent=${() => cli("edit", ...cliArgs(target))}
        />
      `}
    <//>
  `;
}

async function* readLog(url, signal) {
  for (let after = 0; ;) {
    const page = await (
      await send("GET", withQuery(url, { after, limit: 500, wait: "20s" }), undefined, { signal })
    ).json();
    after = page.next;
    yield page.items.map(
      (line) =>
        `${new Date(line.time).toLocaleTimeString(undefined, { hourCycle: "h23" })}  ${line.source.padEnd(6)}  ${line.text}`,
    );
  }
}

const Logs = ({ target }) => html`<${Log} url="${objectPath(target)}/logs" read=${readLog} endless />`;

function Versions({ target, object: stream }) {
  const params = useParams();
  const { data } = useQuery(
    withQuery("/operations", { node_id: target.parent, resource_id: target.name, page_size: 100 }),
  );
  const versions = [...new Set([stream.desired, ...(data?.items ?? [])].map((o) => o?.config_version).filter(Boolean))];
  const { to = versions[0], from = versions[1] ?? versions[0] } = params;
  const [before, after] = [useConfig(from), useConfig(to)];
  const notes = { [stream.healthy_config_version]: " (last healthy)", [stream.desired?.config_version]: " (desired)" };
  const options = Object.fromEntries(versions.map((version) => [version, version + (notes[version] ?? "")]));
  const deploy = (version) =>
    version !== stream.desired.config_version && {
      label: `Deploy ${version}`,
      intro: `The stream will run ${version} instead of ${stream.desired.config_version}.`,
      submit: () => api.post(`${objectPath(target)}/config/apply`, { config_version: version }, ifUnchanged(stream)),
    };
  if (versions.length === 0) return html`<${Card}><${Empty}>The stream has no configuration.<//><//>`;
  return html`
    <${Filters}
      fields=${[
        { name: "from", label: "From", options, value: from },
        { name: "to", label: "To", options, value: to },
      ]}
    />
    <${Card}
      title="Changes from ${from} to ${to}"
      actions=${stream.desired && [...new Set([from, to])].map((version) => html`<${ActionButton} small action=${deploy(version)} />`)}
    >
      <${Loaded} query=${before}
        >${(a) => html`<${Loaded} query=${after}>${(b) => html`<${Diff} before=${a.content} after=${b.content} />`}<//>`}<//
      >
    <//>
  `;
}

const operationHealth = {
  converged: "healthy",
  blocked: "failing",
  retrying: "warning",
  superseded: "idle",
  cancelled: "idle",
};

/** The operations on a node's streams, or on one of them. */
export function Operations({ node, stream }) {
  const page = pageNumber(useParams());
  const query = useQuery(withQuery("/operations", { node_id: node, resource_id: stream, page, page_size: 25 }), {
    keep: true,
  });
  const cancel = (o) =>
    !o.finished_at && {
      label: "Cancel operation",
      danger: "What the node has already done is not undone, and the stream is blocked until its next change.",
      submit: () => api.delete(path`/operations/${o.intent_id}`),
      equivalent: () => cli("cancel", "operation", o.intent_id),
    };
  const columns = [
    ["Time", (o) => time(o.created_at)],
    !stream && ["Stream", (o) => link("Stream", o.stream_id, node)],
    ["Operation", (o) => label(o.operation)],
    ["Desired", (o) => `${o.desired_state} ${o.config_version ?? ""}`],
    [
      "Status",
      (o) =>
        html`<${Status} of=${{ health: operationHealth[o.state] ?? "progressing", reason: o.state }} />
          <div class="cause">${o.failure?.message}</div>`,
    ],
    ["User", (o) => o.principal],
    ["", (o) => html`<${ActionButton} small action=${cancel(o)} />`],
  ];
  return html`
    <${Loaded} query=${query}>
      ${({ items, total }) => html`
        <${Card} title="Operations"
          ><${Table} columns=${columns} rows=${items} rowKey=${(o) => o.intent_id} empty="No operations."
        /><//>
        <${Pager} page=${page} size=${25} total=${total} />
      `}
    <//>
  `;
}

function actions(target, stream) {
  if (isNodeConfig(stream)) return [];
  const post = (route) => () => api.post(`${objectPath(target)}/${route}`, {}, ifUnchanged(stream));
  const confirmed = (label, verb, route, intro) => ({
    label,
    intro,
    title: `${label} ${target.name}`,
    submit: post(route),
    equivalent: () => cli(verb, ...cliArgs(target)),
  });
  const running = stream.desired?.state === "running";
  return [
    running
      ? {
          ...confirmed("Stop", "stop", "stop", "The stream stops processing messages until you start it."),
          visible: true,
        }
      : { label: "Start", primary: true, run: post("start") },
    running && confirmed("Restart", "restart", "restart", "The stream is stopped and started again."),
    confirmed(
      "Roll back",
      "rollback",
      "config/rollback",
      "The stream returns to the previous version that was healthy.",
    ),
  ];
}

export const streamViews = {
  Stream: {
    New,
    Overview,
    actions,
    Events: ({ target }) => html`<${Operations} node=${target.parent} stream=${target.name} />`,
    tabs: (stream) => ({
      config: ["Configuration", Config],
      ...(!isNodeConfig(stream) && { logs: ["Logs", Logs] }),
      versions: ["Versions", Versions],
    }),
    deletion: (target, stream) =>
      !isNodeConfig(stream) && {
        danger:
          "The stream will be stopped, and its logs and local state on the node will be lost. Its config versions are kept.",
        submit: () => setDesired(target, { state: "absent" }, ifUnchanged(stream)),
      },
  },
};
