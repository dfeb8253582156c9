import { html } from "../lib/core.js";
import { Disclosure } from "./ui.js";

/** Returns the type of a JSON Schema. A nullable type is a list, such as ["array", "null"]. */
export const typeName = ({ type = "any" }) => (Array.isArray(type) ? type[0] : type);

/** The fields of a JSON Schema as a tree. `components` resolves references. */
export function Schema({ schema, components }) {
  const resolve = (s) => (s?.$ref ? { ...components[s.$ref.split("/").pop()], ...s, $ref: undefined } : s);
  const element = (s) => (s?.items ? resolve(s.items) : s);
  const typeOf = (s) => (s.items ? `list of ${typeOf(resolve(s.items))}` : (s.enum?.join(" | ") ?? typeName(s)));
  const { properties = {}, required } = element(resolve(schema)) ?? {};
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
