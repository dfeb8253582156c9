import { html } from "../../lib/core.js";
import { nameField } from "../actions.js";
import { api, fieldError, path, send, withQuery } from "../api.js";
import { Chart } from "../chart.js";
import { ConflictError, unlessChanged, withLatest } from "../conflicts.js";
import { SourceEditor } from "../editor.js";
import { ActionButton } from "../form.js";
import { bytes, cli, count, duration, label, number, toYAML } from "../format.js";
import { cliArgs, exists, objectPath, pageOf, subresourcePath } from "../kinds.js";
import { Filters } from "../list.js";
import { useLoader, useQuery } from "../live.js";
import { Log } from "../log.js";
import { navigate, useParams } from "../router.js";
import { can, toast } from "../store.js";
import { Badge, Card, Diff, Empty, Facts, link, Loaded, pageNumber, Pager, Status, Table, time } from "../ui.js";
import { DeadLetters, MessageCards } from "./messages.js";

/** @typedef {API.ConfigContent["engine"]} Engine */
/** @typedef {UI.Values<{ engine: Engine }>} StreamValues */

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

/**
 * @param {string} content
 * @param {StreamValues} values
 */
export async function lintConfig(content, { engine }) {
  const { lints, warnings = [] } = await api.post("/config-versions/validate", { engine, content });
  return [...(lints ?? []), ...warnings.map((w) => ({ ...w, warning: true }))];
}

/**
 * A cache of config versions, which never change.
 * @type {Map<string | undefined, API.ConfigVersion>}
 */
const configs = new Map();

/** @param {string} [version] */
async function getConfig(version) {
  const config = configs.get(version) ?? (await api.get(path("/config-versions/{config_version}", version)));
  configs.set(version, config);
  return config;
}

/** @param {string} [version] */
export const useConfig = (version) => useLoader(version ?? null, getConfig, { keep: true });

/**
 * Throws a ConflictError unless a config version has the content `base`.
 * @param {string | undefined} version
 * @param {string} base
 */
export async function checkConfig(version, base) {
  const { content = "" } = await getConfig(version);
  if (content !== base) throw new ConflictError(base, content);
}

/**
 * Returns a submit function that calls `write(latest)`, unless the desired state or version has changed.
 * @param {UI.Ref<"Stream">} target
 * @param {API.Stream} stream
 * @param {(latest: API.Stream) => Promise<unknown>} write
 */
const unlessRedeployed = (target, stream, write) =>
  unlessChanged(target, stream, {
    format: ({ desired }) => toYAML({ state: desired?.state, version: desired?.config_version }),
    write,
  });

/** @param {{ from?: string, to: string }} props */
function ConfigDiff({ from, to }) {
  const before = useConfig(from);
  const after = useConfig(to);
  return html`<${Loaded} query=${before}
    >${(a) => html`<${Loaded} query=${after}>${(b) => html`<${Diff} before=${a.content} after=${b.content} />`}<//>`}<//
  >`;
}

/**
 * Makes a request conditional on the generation of a stream.
 * @param {Partial<API.Stream>} stream
 */
const ifUnchanged = (stream) => ({ headers: { "If-Match": `"generation-${stream.desired?.generation ?? 0}"` } });

/**
 * @param {UI.Ref<"Stream">} target
 * @param {API.DesiredState} desired
 * @param {HTTP.Options} options
 */
const setDesired = (target, desired, options) => api.put(subresourcePath(target, "desired-state"), desired, options);

/**
 * @param {Engine} engine
 * @param {string} content
 */
const publish = async (engine, content) => (await api.post("/config-versions", { engine, content })).config_version;

/** @param {{ parent?: string }} props */
function New({ parent }) {
  /**
   * @param {string} content
   * @param {StreamValues} values
   */
  async function save(content, { node, name, engine }) {
    /** @type {UI.Ref<"Stream">} */
    const target = { kind: "Stream", parent: node, name };
    // The server cannot reject "." and "..", because the browser removes them from the URL.
    if (/^\.\.?$/.test(name)) throw fieldError("name", "must start with a letter or digit");
    // A removed stream stays listed while its node keeps messages for it.
    const listed = (await exists(target)) && (await api.get(objectPath(target)));
    if (listed && listed.observed?.state !== "absent") throw fieldError("name", `already exists on ${node}`);
    /** @type {API.DesiredState} */
    const desired = { state: "running", config_version: await publish(engine, content) };
    await setDesired(target, desired, { headers: { "If-None-Match": "*" } }).catch(async (error) => {
      if (error.status !== 412) throw error;
      // A removed stream still exists, in the state "absent". Only such a stream may be replaced.
      const existing = await api.get(objectPath(target));
      if (existing.desired?.state !== "absent") throw error;
      return setDesired(target, desired, ifUnchanged(existing));
    });
    navigate(pageOf(target));
  }
  /** @type {UI.Field[]} */
  const fields = [
    { ...nameField, path: "stream_id" },
    { name: "node", label: "Node", kind: "Node", value: parent, required: true },
    engineField,
  ];
  return html`
    <${SourceEditor}
      name="Configuration"
      creating
      source=${exampleConfig}
      fields=${fields}
      lint=${lintConfig}
      save=${save}
      saveLabel="Create stream"
      equivalent=${(config, { node, name, engine }) => toYAML({ kind: "Stream", node, metadata: { name }, spec: { engine, config } })}
    />
  `;
}

/** @param {API.ComponentHealth} component */
function componentBadge({ healthy, connected }) {
  if (healthy) return html`<${Badge} health="healthy">Healthy<//>`;
  return html`<${Badge} health="failing">${connected === false ? "Disconnected" : "Failing"}<//>`;
}

/** @param {{ metrics?: API.CustomMetrics }} props */
function CustomMetrics({ metrics }) {
  if (!metrics) return null;
  const { series, dropped_updates: dropped = 0, omitted_series: omitted = 0 } = metrics;
  /** @param {API.Series} s */
  const labels = (s) => Object.entries(s.labels ?? {}).map(([name, value]) => `${name}=${value}`);
  /** @param {API.Timing} t */
  const timing = (t) => `count ${t.count}, median ${t.p50.toPrecision(3)}s, p99 ${t.p99.toPrecision(3)}s`;
  /** @type {UI.Columns<API.Series>} */
  const columns = [
    ["Name", (s) => html`<code>${s.name}</code>`],
    ["Type", (s) => s.type],
    ["Labels", (s) => labels(s).join(", ")],
    ["Value", (s) => (s.timing ? timing(s.timing) : String(s.value))],
  ];
  const warning = `Over the limit: ${count(dropped, "update")} dropped, ${omitted} series omitted`;
  const actions = dropped + omitted > 0 && html`<${Badge} health="failing">${warning}<//>`;
  return html`<${Card} title="Custom metrics" actions=${actions}
    ><${Table} columns=${columns} rows=${series ?? []} empty="No series fits within the limit."
  /><//>`;
}

/** @param {{ target: UI.Ref<"Stream">, stream: API.Stream }} props */
function Metrics({ target, stream }) {
  const points = useQuery(subresourcePath(target, "metrics/history"), { poll: 5000 }).data?.items ?? [];
  const now = useQuery(subresourcePath(target, "metrics"), { poll: 5000 }).data;
  /** @param {keyof API.MetricsPoint & `${string}_per_second`} name */
  const valuesOf = (name) => points.map((point) => point[name]);
  const times = points.map((point) => Date.parse(point.time) / 1000);
  /** @param {number} n */
  const rate = (n) => `${number(n)}/s`;
  /** @type {UI.Columns<API.ComponentHealth>} */
  const columns = [
    ["Component", (c) => html`<code>${c.label || c.path}</code>`],
    ["Type", (c) => c.type],
    ["Status", componentBadge],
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
    <${MessageCards} target=${target} stream=${stream} metrics=${now} />
    <div class="grid">
      <${Chart}
        title="Throughput"
        times=${times}
        format=${rate}
        series=${[
          ["In", "blue", valuesOf("input_per_second")],
          ["Out", "green", valuesOf("output_per_second")],
        ]}
      />
      <${Chart}
        title="Errors"
        times=${times}
        format=${rate}
        series=${[["Errors", "red", valuesOf("errors_per_second")]]}
      />
    </div>
    <${Card} title="Components" actions=${usage}
      ><${Table} columns=${columns} rows=${now?.components ?? []} empty="The node has reported no components."
    /><//>
    <${CustomMetrics} metrics=${now?.custom} />
  `;
}

/** @param {UI.TabProps<"Stream">} props */
function Overview({ target, object: stream, summary }) {
  const { desired, observed } = stream;
  const desiredFacts = {
    State: desired?.state ?? "None",
    Version: desired?.config_version ?? "None",
    Generation: desired?.generation ?? "None",
  };
  /**
   * Returns an observed value, highlighted if it differs from the desired one.
   * @param {keyof API.Desired & keyof API.Observed} field
   */
  function compared(field) {
    const value = observed?.[field] ?? "None";
    return observed?.[field] === desired?.[field] ? value : html`<mark>${value}</mark>`;
  }
  const observedFacts = {
    State: compared("state"),
    Version: compared("config_version"),
    Generation: compared("generation"),
    Failure: observed?.failure && label(observed.failure.code),
  };
  const convergence = {
    State: html`<${Badge} health=${summary.health}>${label(stream.convergence)}<//>`,
    Since: time(stream.convergence_since),
    Reason: stream.convergence_reason && label(stream.convergence_reason),
    "Last healthy": stream.healthy_config_version,
    Rollout: link("Rollout", stream.rollout),
  };
  return html`
    <div class="cards">
      <${Card} title="Desired"><${Facts} of=${desiredFacts} /><//>
      <${Card} title="Observed"><${Facts} of=${observedFacts} /><//>
      <${Card} title="Convergence"><${Facts} of=${convergence} /><//>
    </div>
    ${!isNodeConfig(target) && html`<${Metrics} target=${target} stream=${stream} />`}
  `;
}

export const nodeConfigName = "__configuration__";

/** @param {UI.Ref} target */
const isNodeConfig = (target) => target.name === nodeConfigName;

/**
 * Makes a stream or node use a config version. The stream keeps its desired state.
 * @param {UI.Ref<"Stream">} target
 * @param {Partial<API.Stream>} latest
 * @param {string} config_version
 */
function applyConfig(target, latest, config_version) {
  const url = isNodeConfig(target)
    ? path("/nodes/{node_id}/config/apply", target.parent)
    : subresourcePath(target, "config/apply");
  return api.post(url, { config_version }, ifUnchanged(latest));
}

/**
 * @param {UI.Ref} target
 * @param {UI.Flags} flags
 */
const applyCommand = (target, flags) =>
  isNodeConfig(target) ? cli("configure", "node", target.parent, flags) : cli("run", ...cliArgs(target), flags);

/** @type {Pick<API.ConfigVersion, "engine" | "content">} */
const emptyNodeConfig = { engine: "node", content: "variables: {}\n" };

/**
 * Edits the configuration of a stream or node. A node may have none yet.
 * @param {{ target: UI.Ref<"Stream">, object: Partial<API.Stream> }} props
 */
export function Config({ target, object: stream }) {
  const version = stream.desired?.config_version;
  const query = useConfig(version);
  if (!version && !isNodeConfig(target)) {
    return html`<${Card}><${Empty}>The stream has no desired configuration.<//><//>`;
  }
  /**
   * @param {string} content
   * @param {string} base
   * @param {Engine} engine
   */
  async function save(content, base, engine) {
    /** @param {Partial<API.Stream>} latest */
    async function write(latest) {
      if (latest.desired) await checkConfig(latest.desired.config_version, base);
      const next = await publish(engine, content);
      if (isNodeConfig(target)) {
        await applyConfig(target, latest, next);
      } else {
        const state = /** @type {API.DesiredState["state"]} */ (latest.desired?.state);
        await setDesired(target, { state, config_version: next }, ifUnchanged(latest));
      }
      toast(`Deploying ${next}.`);
    }
    if (version) await withLatest(target, write);
    else await write(stream);
  }
  return html`
    ${stream.rollout && html`<p>A change here overrides the rollout ${link("Rollout", stream.rollout)} on this node.</p>`}
    <${Loaded} query=${version ? query : { data: emptyNodeConfig }}>
      ${({ content = "", engine }) => html`
        <${SourceEditor}
          name="Configuration"
          source=${content}
          readOnly=${!can("edit")}
          lint=${(text) => lintConfig(text, { engine })}
          save=${(text, _, base) => save(text, base, engine)}
          saveLabel="Deploy"
          equivalent=${() => (isNodeConfig(target) ? applyCommand(target, { filename: "FILE" }) : cli("edit", ...cliArgs(target)))}
        />
      `}
    <//>
  `;
}

/**
 * @param {"/nodes/{node_id}/streams/{stream_id}/logs"} url
 * @param {AbortSignal} signal
 */
async function* readLog(url, signal) {
  let after = 0;
  for (;;) {
    const response = await send("GET", withQuery(url, { after, limit: 500, wait: "20s" }), undefined, { signal });
    /** @type {HTTP.Result<"get", typeof url>} */
    const page = await response.json();
    after = page.next;
    yield page.items.map((line) => {
      const clock = new Date(line.time).toLocaleTimeString(undefined, { hourCycle: "h23" });
      return `${clock}  ${line.source.padEnd(6)}  ${line.text}`;
    });
  }
}

/** @param {UI.TabProps<"Stream">} props */
const Logs = ({ target }) => html`<${Log} url=${subresourcePath(target, "logs")} read=${readLog} endless />`;

/** @param {UI.TabProps<"Stream">} props */
function Versions({ target, object: stream }) {
  const params = useParams();
  const { data } = useQuery(
    withQuery("/operations", { node_id: target.parent, resource_id: target.name, page_size: 100 }),
  );
  const newestFirst = [stream.desired, ...(data?.items ?? [])];
  const versions = [...new Set(newestFirst.flatMap((item) => item?.config_version || []))];
  const from = params.from || versions[1] || versions[0];
  const to = params.to || versions[0];
  /** @param {string} version */
  function describe(version) {
    if (version === stream.desired?.config_version) return `${version} (desired)`;
    if (version === stream.healthy_config_version) return `${version} (last healthy)`;
    return version;
  }
  const options = Object.fromEntries(versions.map((version) => [version, describe(version)]));
  /** @param {string} version */
  const deploy = (version) =>
    version !== stream.desired?.config_version && {
      label: `Deploy ${version}`,
      intro: html`<p>This changes ${stream.desired?.config_version} as follows:</p>
        <${ConfigDiff} from=${stream.desired?.config_version} to=${version} />`,
      submit: unlessRedeployed(target, stream, (latest) => applyConfig(target, latest, version)),
      equivalent: () => applyCommand(target, { "config-version": version }),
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
      <${ConfigDiff} from=${from} to=${to} />
    <//>
  `;
}

/** @type {Record<string, UI.Health>} */
const operationHealth = {
  converged: "healthy",
  blocked: "failing",
  retrying: "warning",
  superseded: "idle",
  canceled: "idle",
};

/**
 * The operations on a node's streams, or on one of them.
 * @param {{ node?: string, stream?: string }} props
 */
export function Operations({ node, stream }) {
  const page = pageNumber(useParams());
  const query = useQuery(withQuery("/operations", { node_id: node, resource_id: stream, page, page_size: 25 }), {
    keep: true,
  });
  /** @param {API.Operation} operation */
  const cancel = (operation) =>
    !operation.finished_at && {
      label: "Cancel operation",
      danger: "What the node has already done is not undone, and the stream is blocked until its next change.",
      submit: () => api.delete(path("/operations/{intent_id}", operation.intent_id)),
      equivalent: () => cli("cancel", "operation", operation.intent_id),
    };
  /** @type {UI.Columns<API.Operation>} */
  const columns = [
    ["Time", (operation) => time(operation.created_at)],
    !stream && ["Stream", (operation) => link("Stream", operation.stream_id, node)],
    ["Operation", (operation) => label(operation.operation)],
    ["Desired", (operation) => `${operation.desired_state} ${operation.config_version ?? ""}`],
    [
      "Status",
      (operation) =>
        html`<${Status} of=${{ health: operationHealth[operation.state] ?? "progressing", reason: operation.state }} />
          <div class="cause">${operation.failure?.message}</div>`,
    ],
    ["User", (operation) => operation.principal],
    ["", (operation) => html`<${ActionButton} small action=${cancel(operation)} />`],
  ];
  return html`
    <${Loaded} query=${query}>
      ${({ items, total }) => html`
        <${Card} title="Operations"
          ><${Table}
            columns=${columns}
            rows=${items}
            rowKey=${(operation) => operation.intent_id}
            empty="No operations."
        /><//>
        <${Pager} page=${page} size=${25} total=${total} />
      `}
    <//>
  `;
}

/**
 * @param {UI.Ref<"Stream">} target
 * @param {API.Stream} stream
 * @returns {UI.Actions}
 */
function actions(target, stream) {
  if (isNodeConfig(target)) return [];
  /**
   * @param {"start" | "stop" | "restart" | "config/rollback"} route
   * @param {HTTP.Options} [options]
   */
  const post = (route, options) => api.post(subresourcePath(target, route), {}, options);
  /**
   * @param {string} label
   * @param {string} verb
   * @param {string} intro
   * @param {UI.Form["submit"]} submit
   */
  const confirmed = (label, verb, intro, submit) => ({
    label,
    intro,
    submit,
    title: `${label} ${target.name}`,
    equivalent: () => cli(verb, ...cliArgs(target)),
  });
  const running = stream.desired?.state === "running";
  return [
    running
      ? {
          ...confirmed("Stop", "stop", "The stream stops processing messages until you start it.", () => post("stop")),
          visible: true,
        }
      : { label: "Start", primary: true, run: () => post("start", ifUnchanged(stream)) },
    running &&
      confirmed(
        "Restart",
        "restart",
        "The stream is stopped and started again.",
        unlessRedeployed(target, stream, (latest) => post("restart", ifUnchanged(latest))),
      ),
    confirmed(
      "Roll back",
      "rollback",
      "The stream returns to the previous version that was healthy.",
      unlessRedeployed(target, stream, (latest) => post("config/rollback", ifUnchanged(latest))),
    ),
  ];
}

/** @type {UI.Views} */
export const streamViews = {
  Stream: {
    New,
    Overview,
    actions,
    Requests: ({ target }) => html`<${Operations} node=${target.parent} stream=${target.name} />`,
    bulk: ["Start", "Stop", "Restart", "Delete"],
    tabs: (stream) => ({
      config: ["Configuration", Config],
      ...(stream.stream_id !== nodeConfigName && { logs: ["Logs", Logs] }),
      ...(stream.stream_id !== nodeConfigName && can("edit") && { "dead-letters": ["Dead letters", DeadLetters] }),
      versions: ["Versions", Versions],
    }),
    deletion: (target, stream) =>
      !isNodeConfig(target) && {
        danger:
          "The stream will be stopped, and its logs and local state on the node will be lost. Its config versions are kept. " +
          "If it has buffered messages or dead letters, its state stays on the node until you start it again or purge them.",
        dryRun: undefined, // the Hub's routes have none
        submit: unlessRedeployed(target, stream, (latest) =>
          setDesired(target, { state: "absent" }, ifUnchanged(latest)),
        ),
      },
  },
};
