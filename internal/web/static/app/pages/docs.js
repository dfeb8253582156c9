import { html, useState } from "../../lib/core.js";
import { groupBy } from "../format.js";
import { Filters } from "../list.js";
import { useTask } from "../live.js";
import { useParams } from "../router.js";
import { Schema } from "../schema.js";
import { Card, Code, Disclosure, Empty, Loaded, Page, Table } from "../ui.js";

function Operation({ operation: o, components }) {
  const body = (title, { description, content }) => {
    const [type, { schema } = {}] = Object.entries(content ?? {})[0] ?? [];
    return html`<h3>${title} <span class="muted">${type ?? description}</span></h3>
      <${Schema} schema=${schema} components=${components} />`;
  };
  const columns = [
    ["Parameter", (p) => html`<code>${p.name}</code>`],
    ["In", (p) => p.in],
    ["Type", (p) => p.schema?.enum?.join(" | ") ?? [p.schema?.type].flat()[0]],
    ["Description", (p) => p.description],
  ];
  const access = o["x-access"];
  const request = [
    `curl -X ${o.method}`,
    access !== "public" && '-H "Authorization: Bearer $TOKEN"',
    o.requestBody && `-H "Content-Type: ${Object.keys(o.requestBody.content)[0]}" --data-binary @FILE`,
    `"${location.origin}${o.path}"`,
  ];
  return html`
    <div class="padded">
      <p>${o.description} ${access !== "public" && `Requires the ${access} role.`}</p>
      <${Code} text=${request.filter(Boolean).join(" ")} />
      ${o.parameters?.length > 0 && html`<${Table} columns=${columns} rows=${o.parameters} />`}
      ${o.requestBody && body("Request", o.requestBody)}
      ${Object.entries(o.responses).map(([status, response]) => body(status === "default" ? "Error" : `Response ${status}`, response))}
    </div>
  `;
}

function Reference({ document: { paths, components } }) {
  const words = (useParams().q ?? "").toLowerCase().split(/\s+/);
  const operations = Object.entries(paths)
    .flatMap(([path, methods]) =>
      Object.entries(methods).map(([method, o]) => ({ ...o, path, method: method.toUpperCase() })),
    )
    .filter((o) => words.every((word) => `${o.method} ${o.path} ${o.summary} ${o.tags}`.toLowerCase().includes(word)));
  const groups = [...groupBy(operations, (o) => o.tags?.[0] ?? "Other")].sort(([a], [b]) => a.localeCompare(b));
  const entry = (o) => html`
    <${Disclosure}
      key=${o.operationId}
      summary=${html`<span class="method ${o.method}">${o.method}</span> <code>${o.path}</code> <span class="muted">${o.summary}</span>`}
    >
      <${Operation} operation=${o} components=${components.schemas} />
    <//>
  `;
  if (groups.length === 0) return html`<${Card}><${Empty}>No operation matches this filter.<//><//>`;
  return groups.map(([tag, list]) => html`<${Card} key=${tag} title=${tag}>${list.map(entry)}<//>`);
}

export function DocsPage() {
  const [query, setQuery] = useState({});
  useTask(
    (signal) =>
      fetch("/openapi.json", { signal })
        .then((r) => r.json())
        .then(
          (data) => setQuery({ data }),
          (error) => setQuery({ error }),
        ),
    [],
  );
  return html`
    <${Page}
      title="API reference"
      description="The console and the CLI use only this API."
      actions=${html`<a class="button" href="/openapi.json">OpenAPI document</a>`}
    >
      <${Filters} fields=${[{ name: "q", label: "Filter", type: "search", placeholder: "Method, path or summary" }]} />
      <${Loaded} query=${query}>${(document) => html`<${Reference} document=${document} />`}<//>
    <//>
  `;
}
