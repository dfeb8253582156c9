// What became of a stream's messages, and those that its node stores.
import { html, useState } from "../../lib/core.js";
import { api, path, withQuery } from "../api.js";
import { ActionButton } from "../form.js";
import { bytes, cli, count, duration, number } from "../format.js";
import { subresourcePath } from "../kinds.js";
import { useTask } from "../live.js";
import { navigate, useParams, withParams } from "../router.js";
import { toast } from "../store.js";
import { Bar, Card, Code, Facts, Loaded, Table, time } from "../ui.js";

const shownBytes = 64 * 1024;

/** @param {UI.Ref} target */
const qualified = (target) => `${target.parent}/${target.name}`;

/**
 * Replays or purges messages, in as many requests as that takes.
 * @param {UI.Ref<"Stream">} target
 * @param {"dead-letters/replay" | "dead-letters/purge" | "buffer/purge"} route
 * @param {API.MessageSelection} selection
 */
async function changeBacklog(target, route, selection) {
  const url = subresourcePath(target, route);
  let step = await api.post(url, selection);
  let messages = step.messages;
  while (step.unfinished) {
    step = await api.post(url, { ...selection, through: step.through });
    messages += step.messages;
  }
  const changed = count(messages, "message");
  if (route !== "dead-letters/replay") toast(`Purged ${changed}.`);
  else if (step.stranded) toast(`Queued ${changed}. They wait until you start or restart the stream.`);
  else toast(`Queued ${changed} for replay.`);
}

/** @param {{ title: string, depth?: API.QueueDepth, action?: UI.Action | false }} props */
function Queue({ title, depth, action }) {
  if (!depth || !(depth.messages || depth.limit_bytes)) return null;
  const limit = depth.limit_bytes ?? 0;
  return html`
    <${Card} title=${title} actions=${html`<${ActionButton} small action=${action} />`}>
      <${Facts} of=${{ Messages: number(depth.messages), Size: !limit && bytes(depth.bytes) }} />
      ${limit > 0 && html`<div class="padded"><${Bar} limit name="Size" value=${depth.bytes} max=${limit} format=${bytes} /></div>`}
    <//>
  `;
}

/** @param {{ target: UI.Ref<"Stream">, stream: API.Stream, metrics?: API.StreamMetrics }} props */
export function MessageCards({ target, stream, metrics }) {
  const flow = metrics?.flow;
  const backlog = metrics?.backlog;
  if (!flow && !backlog) return null;
  const facts = flow && {
    Received: number(flow.received),
    Delivered: number(flow.delivered),
    Filtered: number(flow.filtered),
    Failed: number(flow.failed),
    "In flight": number(flow.in_flight),
    "Oldest unfinished": flow.oldest_seconds > 0 && duration(flow.oldest_seconds),
  };
  const purge = stream.observed?.conditions?.some((c) => c.type === "BufferStranded") && {
    label: "Purge buffer",
    danger: "The buffered messages will be lost.",
    confirm: target.name,
    submit: () => changeBacklog(target, "buffer/purge", { all: true }),
    equivalent: () => cli("purge", "buffer", qualified(target)),
  };
  return html`
    <div class="cards">
      ${facts && html`<${Card} title="Messages"><${Facts} of=${facts} /><//>`}
      <${Queue} title="Buffer" depth=${backlog?.buffer} action=${purge} />
      <${Queue} title="Dead letters" depth=${backlog?.dead_letters} />
    </div>
  `;
}

/**
 * Like useQuery, but loads again only when `version` changes, because each read is audited.
 * @template {HTTP.Route<"get">} R
 * @param {R} url
 * @param {number} [version]
 */
function useAuditedQuery(url, version) {
  /** @type {UI.State<UI.Query<HTTP.Result<"get", R>>>} */
  const [query, setQuery] = useState({});
  useTask(
    async (signal) => {
      setQuery({});
      const result = await api.get(url).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (!signal.aborted) setQuery(result);
    },
    [url, version],
  );
  return query;
}

/**
 * Decodes the start of a message, and escapes the characters that would hide or reorder text.
 * @param {string} base64
 */
function contentText(base64) {
  const data = Uint8Array.from(atob(base64).slice(0, shownBytes), (c) => c.charCodeAt(0));
  return new TextDecoder().decode(data).replace(/(?![\n\t])\p{C}/gu, (c) => `\\u{${c.codePointAt(0)?.toString(16)}}`);
}

/** @param {{ target: UI.Ref<"Stream">, id: string }} props */
function DeadLetter({ target, id }) {
  const query = useAuditedQuery(
    path("/nodes/{node_id}/streams/{stream_id}/dead-letters/{id}", target.parent, target.name, id),
  );
  return html`
    <${Card} title="Dead letter ${id}" actions=${html`<a href=${withParams({ letter: "" })}>Close</a>`}>
      <${Loaded} query=${query}>
        ${({ stage, error, attempts, size, metadata, content = "" }) => html`
          <${Facts} of=${{ Stage: stage, Error: error, Attempts: attempts, Size: bytes(size) }} />
          <div class="padded">
            <h3>${size > shownBytes ? `Content (first ${bytes(shownBytes)})` : "Content"}</h3>
            <${Code} text=${contentText(content)} />
            ${
              metadata &&
              html`<h3>Metadata</h3>
                <${Code} text=${JSON.stringify(metadata, null, 2)} />`
            }
            <h3>To get the exact bytes</h3>
            <${Code} text=${cli("get", "dead-letters", qualified(target), id, { output: "raw" })} />
          </div>
        `}
      <//>
    <//>
  `;
}

/** @param {UI.TabProps<"Stream">} props */
export function DeadLetters({ target }) {
  const params = useParams();
  const [version, setVersion] = useState(0);
  const after = parseInt(params.after) || 0;
  const query = useAuditedQuery(withQuery(subresourcePath(target, "dead-letters"), { after, limit: 25 }), version);
  function reload() {
    navigate(withParams({ letter: "" }), { replace: true });
    setVersion((n) => n + 1);
  }
  /** @param {API.MessageSelection} selection */
  function buttons(selection) {
    const id = String(selection.ids?.[0]);
    const subject = selection.all ? count(query.data?.total ?? 0, "dead letter") : `Dead letter ${id}`;
    /**
     * @param {string} label
     * @param {"replay" | "purge"} verb
     */
    const action = (label, verb) => ({
      label: selection.all ? `${label} all` : label,
      submit: () => changeBacklog(target, `dead-letters/${verb}`, selection),
      equivalent: () => cli(verb, "dead-letters", qualified(target), selection.all ? { all: true } : id),
      then: reload,
    });
    const replay = { ...action("Replay", "replay"), intro: `${subject} will pass through the current pipeline.` };
    const purge = { ...action("Purge", "purge"), danger: `${subject} will be lost.` };
    return html`<div class="row">
      <${ActionButton} small action=${replay} /><${ActionButton} small action=${purge} />
    </div>`;
  }
  /** @type {UI.Columns<API.DeadLetter>} */
  const columns = [
    ["ID", (letter) => html`<a href=${withParams({ letter: letter.id })}>${letter.id}</a>`],
    ["Failed", (letter) => time(letter.failed_at)],
    ["Content", (letter) => html`<code>${letter.preview.slice(0, 40)}${letter.preview.length > 40 && "…"}</code>`],
    [
      "Cause",
      (letter) =>
        html`${letter.stage}
          <div class="cause">${letter.error}</div>`,
    ],
    ["", (letter) => buttons({ ids: [letter.id] })],
  ];
  const { total, last, next } = query.data ?? {};
  const actions = html`
    <button type="button" class="small" onClick=${reload}>Refresh</button>
    ${Boolean(last) && buttons({ all: true, through: last })}
  `;
  return html`
    ${params.letter && html`<${DeadLetter} target=${target} id=${params.letter} />`}
    <${Card} title="Dead letters" actions=${actions}>
      <${Loaded} query=${query}>
        ${({ items }) => html`<${Table} columns=${columns} rows=${items} rowKey=${(letter) => letter.id} empty="No dead letters." />`}
      <//>
    <//>
    <nav class="pager" aria-label="Pages">
      ${Boolean(total) && html`<span class="muted">${total?.toLocaleString("en")} in total</span>`}
      ${after > 0 && html`<a class="button" href=${withParams({ after: "" })}>First</a>`}
      ${next && html`<a class="button" href=${withParams({ after: next })}>Next</a>`}
    </nav>
  `;
}
