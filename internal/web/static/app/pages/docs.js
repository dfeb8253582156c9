import { html, useState } from "../../lib/core.js";
import { Filters } from "../list.js";
import { useTask } from "../live.js";
import { useParams } from "../router.js";
import { Schema } from "../schema.js";
import { Card, Code, Disclosure, Empty, Loaded, Page, Table } from "../ui.js";

/** @typedef {OpenAPI.Operation & { method: string, path: string }} Endpoint */

/** @param {{ operation: Endpoint, components: OpenAPI.Schemas }} props */
function Operation({ operation, components }) {
  /**
   * @param {string} title
   * @param {OpenAPI.Body} body
   */
  const body = (title, { description, content }) => {
    const [type] = Object.keys(content ?? {});
    const schema = content?.[type]?.schema;
    return html`<h3>${title} <span class="muted">${type ?? description}</span></h3>
      <${Schema} schema=${schema} components=${components} />`;
  };
  /** @type {UI.Columns<OpenAPI.Parameter>} */
  const columns = [
    ["Parameter", (p) => html`<code>${p.name}</code>`],
    ["In", (p) => p.in],
    ["Type", (p) => p.schema?.enum?.join(" | ") ?? [p.schema?.type].flat()[0]],
    ["Description", (p) => p.description],
  ];
  const { "x-access": access, parameters = [] } = operation;
  const request = [
    `curl -X ${operation.method}`,
    access !== "public" && '-H "Authorization: Bearer $TOKEN"',
    operation.requestBody && `-H "Content-Type: ${Object.keys(operation.requestBody.content)[0]}" --data-binary @FILE`,
    `"${location.origin}${operation.path}"`,
  ];
  return html`
    <div class="padded">
      <p>${operation.description} ${access !== "public" && `Requires the ${access} role.`}</p>
      <${Code} text=${request.filter(Boolean).join(" ")} />
      ${parameters.length > 0 && html`<${Table} columns=${columns} rows=${parameters} />`}
      ${operation.requestBody && body("Request", operation.requestBody)}
      ${Object.entries(operation.responses).map(([status, response]) => body(status === "default" ? "Error" : `Response ${status}`, response))}
    </div>
  `;
}

/** @param {{ document: OpenAPI.Document }} props */
function Reference({ document: { paths, components } }) {
  const words = (useParams().q ?? "").toLowerCase().split(/\s+/);
  /** @param {Endpoint} operation */
  function matches({ method, path, summary, tags }) {
    const text = `${method} ${path} ${summary} ${tags}`.toLowerCase();
    return words.every((word) => text.includes(word));
  }
  const operations = Object.entries(paths)
    .flatMap(([path, methods]) =>
      Object.entries(methods).map(([method, operation]) => ({ ...operation, path, method: method.toUpperCase() })),
    )
    .filter(matches);
  const byTag = Map.groupBy(operations, ({ tags }) => tags?.[0] ?? "Other");
  const groups = [...byTag].sort(([a], [b]) => a.localeCompare(b));
  /** @param {Endpoint} operation */
  const heading = ({ method, path, summary }) =>
    html`<span class="method ${method}">${method}</span> <code>${path}</code> <span class="muted">${summary}</span>`;
  /** @param {Endpoint} operation */
  const entry = (operation) => html`
    <${Disclosure} key=${operation.operationId} summary=${heading(operation)}>
      <${Operation} operation=${operation} components=${components.schemas} />
    <//>
  `;
  if (groups.length === 0) return html`<${Card}><${Empty}>No operation matches this filter.<//><//>`;
  return groups.map(([tag, list]) => html`<${Card} key=${tag} title=${tag}>${list.map(entry)}<//>`);
}

export function DocsPage() {
  /** @type {UI.State<UI.Query<OpenAPI.Document>>} */
  const [query, setQuery] = useState({});
  useTask(async (signal) => {
    try {
      const response = await fetch("/openapi.json", { signal });
      setQuery({ data: await response.json() });
    } catch (error) {
      setQuery({ error });
    }
  }, []);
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
