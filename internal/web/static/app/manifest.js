// Creates and edits objects of any kind as YAML.
import { html, isMap, isNode, isScalar, isSeq, parseAllDocuments, parseDocument, visit } from "../lib/core.js";
import { api, ApiError, withQuery } from "./api.js";
import { ConflictError, withLatest } from "./conflicts.js";
import { Consequences } from "./consequences.js";
import { SourceEditor } from "./editor.js";
import { cli, toYAML } from "./format.js";
import { cliArgs, collectionPath, kinds, objectPath, pageOf } from "./kinds.js";
import { useQuery } from "./live.js";
import { navigate } from "./router.js";
import { Schema, typeName } from "./schema.js";
import { can, toast } from "./store.js";
import { Card, Code, Diff, Disclosure, Loaded, Notice } from "./ui.js";

/**
 * @typedef {{ properties: { spec: OpenAPI.Schema } }} KindSchema
 * @param {string} kind
 */
function useSchema(kind) {
  const url = /** @type {"/api-resources/{name}/schema"} */ (kinds[kind].schemaPath?.replace("/api/v1", ""));
  return /** @type {UI.Query<KindSchema>} */ (useQuery(url));
}

/**
 * @param {string} text
 * @param {number} [offset]
 */
const lineAt = (text, offset) => text.slice(0, offset).split("\n").length;

/** @param {string} text */
export async function lintYAML(text) {
  return parseAllDocuments(text)
    .flatMap((document) => document.errors)
    .map((e) => ({ line: e.linePos?.[0].line, message: e.message.replace(/ at line \d+, column [^]*/, "") }));
}

/**
 * Reports syntax errors, and valid YAML that cannot be converted to a single JSON object without loss.
 * @param {string} text
 */
async function lintManifest(text) {
  const problems = await lintYAML(text);
  /**
   * @param {{ range?: number[] | null }} node
   * @param {string} message
   */
  const add = (node, message) => problems.push({ line: lineAt(text, node.range?.[0]), message });
  const [document, ...others] = parseAllDocuments(text);
  const second = others.find(({ contents }) => !isScalar(contents) || contents.value !== null);
  if (second) add(second, "Only one object is allowed here. For several, use freehold apply -f.");
  visit(document ?? null, {
    Scalar(_, node) {
      if (typeof node.value !== "number") return;
      if (Number.isNaN(node.value) || Math.abs(node.value) > Number.MAX_SAFE_INTEGER) {
        add(node, "A browser cannot send this number exactly. Use the CLI, or make it a string.");
      }
    },
    Alias(_, node, ancestors) {
      const anchor = node.resolve(document);
      if (!anchor || ancestors.includes(anchor)) {
        add(node, "An alias must refer to an earlier value that does not contain it.");
      }
    },
  });
  return problems;
}

/**
 * @param {string} text
 * @returns {Promise<HTTP.Resource>}
 */
async function parse(text) {
  const problems = await lintManifest(text);
  if (problems.length > 0) throw new ApiError(400, "invalid YAML", problems);
  const object = parseDocument(text).toJS();
  if (typeof object?.metadata !== "object") {
    throw new ApiError(400, "invalid YAML", [{ field: "metadata", message: "is required" }]);
  }
  return object;
}

/**
 * Returns the entry of a YAML map or list with the given key or index. A list item serves as its own key.
 * @param {unknown} node
 * @param {string} step
 */
function childOf(node, step) {
  if (isMap(node)) return node.items.find(({ key }) => isScalar(key) && String(key.value) === step);
  if (!isSeq(node)) return undefined;
  const item = node.items.find((_, i) => String(i) === step);
  return { key: item, value: item };
}

/**
 * Returns the line of a field such as "spec.machines[0].match", or else of its closest ancestor.
 * @param {string} text
 * @param {string} field
 */
function locate(text, field) {
  /** @type {unknown} */
  let node = parseDocument(text).contents;
  let offset = 0;
  for (const [, bracketed, plain] of field.matchAll(/\[([^\]]*)\]|([^.[]+)/g)) {
    const child = childOf(node, bracketed ?? plain);
    if (!isNode(child?.key)) break;
    offset = child.key.range?.[0] ?? offset;
    node = child.value;
  }
  return lineAt(text, offset);
}

/**
 * Shows the response to a dry run.
 * @param {HTTP.Resource} object
 */
export function dryRunResult({ dryRun }) {
  const machines = dryRun?.machines ?? [];
  return html`
    <${Notice} health="healthy"
      >The change is valid, and was not
      saved.${dryRun && machines.length === 0 && " No machine's configuration would change."}<//
    >
    <${Consequences} of=${dryRun?.consequences} />
    ${machines.map(
      (m, i) =>
        html`<${Card}
          ><${Disclosure} summary="Machine ${m.displayName} in ${m.nodeGroup}" open=${i === 0}
            ><${Diff} unified=${m.diff} /><//
        ><//>`,
    )}
  `;
}

/**
 * @template T
 * @typedef {{ format(object: T): string, change(latest: T): T }} Edit
 */

/** @typedef {{ base: string, dryRun?: false } | { base?: undefined, dryRun: true }} UpdateMode */

/**
 * Replaces an object with `change(latest)`, if `format(latest)` is still `base`.
 * @template {string} K
 * @overload
 * @param {UI.Ref<K>} target
 * @param {UpdateMode & Edit<HTTP.ObjectOf<K>>} options
 * @returns {Promise<HTTP.ObjectOf<K>>}
 */
/**
 * Callers see only the signature above. The implementation treats all kinds alike.
 * @param {UI.Ref} target
 * @param {UpdateMode & Edit<HTTP.Resource>} options
 */
export function update(target, { format, base, change, dryRun }) {
  return withLatest(target, (latest) => {
    if (!dryRun && format(latest) !== base) throw new ConflictError(base, format(latest));
    const next = change(latest);
    next.metadata = { ...next.metadata, resourceVersion: latest.metadata.resourceVersion };
    return api.put(withQuery(objectPath(target), { dryRun }), next);
  });
}

/** @param {KindSchema} schema */
const fieldReference = (schema) =>
  html`<${Card}
    ><${Disclosure} summary="Field reference"><${Schema} schema=${schema.properties.spec} /><//
  ><//>`;

/**
 * The YAML tab of an object.
 * @param {UI.TabProps} props
 */
export function ManifestEditor({ target, object }) {
  const kind = kinds[target.kind];
  const full = html`<${Card}
    ><${Disclosure} summary="Whole object, with status" open=${!kind.verbs.includes("update")}
      ><${Code} text=${toYAML(object)} /><//
  ><//>`;
  const schema = useSchema(target.kind);
  if (!kind.verbs.includes("update")) return full;
  return html`
    <${Loaded} query=${schema}>
      ${(schema) => {
        /** @param {object} [map] */
        const nonEmpty = (map) => (Object.keys(map ?? {}).length ? map : undefined);
        /** @param {[string, unknown]} field */
        const writable = ([name]) => !schema.properties.spec.properties?.[name]?.readOnly;
        /** @param {HTTP.Resource} object */
        const format = ({ metadata: { name, labels, annotations }, spec }) =>
          toYAML({
            kind: kind.kind,
            metadata: { name, labels: nonEmpty(labels), annotations: nonEmpty(annotations) },
            spec: Object.fromEntries(Object.entries(spec).filter(writable)),
          });
        /**
         * @param {string} text
         * @param {UpdateMode} options
         */
        const put = async (text, options) => {
          const edited = await parse(text);
          return update(target, { format, change: () => ({ ...edited }), ...options });
        };
        return html`
          <${SourceEditor}
            name="YAML"
            source=${format(object)}
            readOnly=${!can(kind.writeRole)}
            lint=${lintManifest}
            locate=${locate}
            preview=${async (text) => dryRunResult(await put(text, { dryRun: true }))}
            consequences=${async (text) => (await put(text, { dryRun: true })).dryRun?.consequences}
            save=${async (text, _, base) => {
              const saved = await put(text, { base });
              toast(`Saved ${target.name}.`);
              return format(saved);
            }}
            equivalent=${() => cli("edit", ...cliArgs(target))}
          />
          ${fieldReference(schema)} ${full}
        `;
      }}
    <//>
  `;
}

/**
 * Returns the initial value of a required field: its first allowed value, or else its type's zero value.
 * @param {OpenAPI.Schema} schema
 */
function blank(schema) {
  /** @type {Record<string, unknown>} */
  const zeroValues = { integer: 0, boolean: false, array: [], object: {} };
  return schema.enum?.[0] ?? zeroValues[typeName(schema)] ?? "";
}

/**
 * Creates an object from YAML, starting with `initial` or else with the fields that its schema requires.
 * @param {{ kind: string, parent?: string, initial?: object }} props
 */
export function ManifestCreator({ kind, parent, initial }) {
  const { nested, parent: parentKind = "" } = kinds[kind];
  const parentField = { name: "parent", label: parentKind, kind: parentKind, value: parent, required: true };
  /**
   * @param {string} text
   * @param {UI.Values} values
   */
  function equivalent(text, { parent }) {
    const parentLine = parent ? `${kinds[parentKind].singular}: ${parent}\n` : "";
    return `freehold apply -f - <<'EOF'\n${parentLine}${text.trimEnd()}\nEOF`;
  }
  /**
   * @param {string} text
   * @param {UI.Values} values
   * @param {{ dryRun?: boolean }} [params]
   */
  const post = async (text, values, params = {}) =>
    api.post(withQuery(collectionPath(kind, values.parent), params), await parse(text));
  /**
   * @param {string} text
   * @param {UI.Values} values
   */
  async function save(text, values) {
    const { metadata } = await post(text, values);
    navigate(pageOf({ kind, parent: values.parent, name: metadata.name }));
  }
  return html`
    <${Loaded} query=${useSchema(kind)}>
      ${(schema) => {
        const { required, properties = {} } = schema.properties.spec;
        const spec = Object.fromEntries((required ?? []).map((name) => [name, blank(properties[name])]));
        return html`
          <${SourceEditor}
            name="YAML"
            creating
            source=${toYAML(initial ?? { kind, metadata: { name: "" }, spec })}
            fields=${nested ? [parentField] : []}
            lint=${lintManifest}
            locate=${locate}
            preview=${async (text, values) => dryRunResult(await post(text, values, { dryRun: true }))}
            save=${save}
            saveLabel="Create"
            equivalent=${equivalent}
          />
          ${fieldReference(schema)}
        `;
      }}
    <//>
  `;
}
