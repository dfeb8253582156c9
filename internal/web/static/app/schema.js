import { html } from "../lib/core.js";
import { Disclosure } from "./ui.js";

/**
 * Returns the type of a JSON Schema. A nullable type is a list, such as ["array", "null"].
 * @param {OpenAPI.Schema} schema
 */
export const typeName = ({ type = "any" }) => (Array.isArray(type) ? type[0] : type);

/**
 * The fields of a JSON Schema as a tree. `components` resolves references.
 * @param {{ schema?: OpenAPI.Schema, components?: OpenAPI.Schemas }} props
 */
export function Schema({ schema = {}, components = {} }) {
  /**
   * @param {OpenAPI.Schema} schema
   * @returns {OpenAPI.Schema}
   */
  function resolve({ $ref, ...own }) {
    const isNullableRef = own.oneOf?.[1]?.type === "null";
    if (isNullableRef) $ref = own.oneOf?.[0].$ref;
    if (!$ref) return own;
    return { ...components[$ref.slice($ref.lastIndexOf("/") + 1)], ...own };
  }
  /** @param {OpenAPI.Schema} s */
  const element = (s) => (s.items ? resolve(s.items) : s);
  /** @type {(s: OpenAPI.Schema) => string} */
  const typeOf = (s) => (s.items ? `list of ${typeOf(resolve(s.items))}` : (s.enum?.join(" | ") ?? typeName(s)));
  const { properties = {}, required } = element(resolve(schema));
  return html`
    <ul class="schema">
      ${Object.entries(properties).map(([name, property]) => {
        const s = resolve(property);
        const notes = [typeOf(s), required?.includes(name) && "required", s.readOnly && "read-only"].filter(Boolean);
        const line = html`<code>${name}</code>
          <span class="muted">${notes.join(", ")}</span>${s.description && html`<p>${s.description}</p>`}`;
        if (!element(s).properties) return html`<li>${line}</li>`;
        return html`<li>
          <${Disclosure} summary=${line}><${Schema} schema=${s} components=${components} /><//>
        </li>`;
      })}
    </ul>
  `;
}
