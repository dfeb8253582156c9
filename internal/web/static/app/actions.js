// Actions that several kinds share. See UI.Action for their properties.
import { html } from "../lib/core.js";
import { api, withQuery } from "./api.js";
import { markChanged, rebase, unlessChanged } from "./conflicts.js";
import { initialValues } from "./form.js";
import { cli, command, parseLabels, same, toYAML } from "./format.js";
import { cliArgs, collectionPath, kinds, objectPath, pageOf } from "./kinds.js";
import { navigate } from "./router.js";
import { Code, Notice } from "./ui.js";

/**
 * @typedef {object} PatchAction
 * @property {UI.Role} [role]
 * @property {UI.Field[]} fields
 * @property {(values?: UI.Values) => Promise<unknown>} submit
 * @property {UI.Form["dryRun"]} dryRun
 * @property {(values: UI.Values) => string} equivalent
 */

/** @type {UI.Field} */
export const nameField = { name: "name", label: "Name", path: "metadata.name", required: true };
export const optionalName = { ...nameField, required: false, placeholder: "Generated" };
/** @type {UI.Field} */
export const labelsField = {
  name: "labels",
  label: "Labels",
  path: "metadata.labels",
  placeholder: "key=value, key=value",
};

/**
 * Returns the metadata that nameField and labelsField describe.
 * @param {UI.Values} values
 */
export const metadataOf = ({ name, labels = "" }) => ({ name: name || undefined, labels: parseLabels(labels) });

/**
 * Creates an object and opens its page.
 * @template {HTTP.Kind} K
 * @template {HTTP.Body<"post", HTTP.CollectionRoute<K>>} B
 * @param {K} kind
 * @param {HTTP.Exact<B, HTTP.Body<"post", HTTP.CollectionRoute<K>>>} object
 * @param {string} [parent]
 */
export async function create(kind, object, parent) {
  // The signature has checked the object against its kind. The rest is the same for all kinds.
  const url = collectionPath(/** @type {string} */ (kind), parent);
  const { metadata } = await api.post(url, /** @type {object} */ (object));
  navigate(pageOf({ kind, parent, name: metadata.name }));
}

/**
 * Returns the properties of an action that merges the result of `change` into an object's spec. Only the
 * input that the user changed is applied, and it is applied to the latest spec.
 * @template Spec
 * @template {HTTP.MergePatch<Spec>} Patch
 * @template {UI.Values} V
 * @overload
 * @param {UI.Ref} target
 * @param {HTTP.Resource & { spec: Spec }} object
 * @param {(values: V, spec: Spec) => HTTP.Exact<Patch, Spec>} change
 * @param {(spec: Spec) => UI.Field[]} [fieldsOf]
 * @returns {PatchAction}
 */
/**
 * Callers see only the signature above. The implementation treats all specs alike.
 * @param {UI.Ref} target
 * @param {HTTP.Resource} object
 * @param {(values: UI.Values, spec: object) => object} change
 * @param {(spec: object) => UI.Field[]} fieldsOf
 * @returns {PatchAction}
 */
export function patchSpec(target, object, change, fieldsOf = () => []) {
  const fields = fieldsOf(object.spec);
  /** @type {unknown} */
  let base = initialValues(fields);
  /**
   * @param {UI.Values} values
   * @param {HTTP.Resource} object
   */
  function patchOf(values, { spec }) {
    const rebased = rebase(base, values, initialValues(fieldsOf(spec)));
    return Object.fromEntries(Object.entries(change(rebased, spec)).filter(([key, value]) => !same(value, spec[key])));
  }
  const save = unlessChanged(target, object, {
    format: ({ metadata: { uid }, spec }) => toYAML({ uid, spec }),
    conflicts(seen, latest, values) {
      const recreated = seen.metadata.uid !== latest.metadata.uid;
      if (recreated) return true;
      const patchedKeys = Object.keys({ ...patchOf(values, object), ...patchOf(values, latest) });
      return patchedKeys.some((key) => !same(seen.spec[key], latest.spec[key]));
    },
    write: (latest, values) =>
      api.patch(objectPath(target), {
        metadata: { resourceVersion: latest.metadata.resourceVersion },
        spec: patchOf(values, latest),
      }),
  });
  return {
    role: kinds[target.kind].writeRole,
    fields,
    submit(values = {}) {
      base = markChanged(base, values);
      return save(values);
    },
    dryRun: (values) => api.patch(withQuery(objectPath(target), { dryRun: true }), { spec: patchOf(values, object) }),
    equivalent: (values) => cli("patch", ...cliArgs(target), "-p", JSON.stringify({ spec: patchOf(values, object) })),
  };
}

/**
 * Returns the action that deletes an object. The values of its `fields` become query parameters.
 * @param {UI.Ref} target
 * @param {Partial<UI.DialogAction>} options
 * @returns {UI.DialogAction}
 */
export function deleteAction(target, options) {
  const kind = kinds[target.kind];
  /** @param {Record<string, UI.FieldValue>} values */
  const checked = (values) => Object.keys(values).filter((name) => values[name] === true);
  /** @param {string} name */
  const toFlag = (name) => `--${name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}`;
  /** @param {Record<string, UI.FieldValue>} values */
  const request = (values) =>
    api.delete(withQuery(objectPath(target), Object.fromEntries(checked(values).map((name) => [name, true]))));
  return {
    label: "Delete",
    title: `Delete ${kind.noun} ${target.title ?? target.name}`,
    role: kind.writeRole,
    danger: `The ${kind.noun} will be deleted. This cannot be undone.`,
    submit: request,
    dryRun: (values) => request({ ...values, dryRun: true }),
    equivalent: (values) => cli("delete", ...cliArgs(target), ...checked(values).map(toFlag)),
    done: `Deleting ${target.title ?? target.name}.`,
    then() {
      if (kind.parent && target.parent) navigate(pageOf({ kind: kind.parent, name: target.parent }));
      else navigate(`/ui/${kind.plural}`);
    },
    ...options,
  };
}

/**
 * Returns all actions on an object.
 * @param {UI.View} view
 * @param {UI.Ref} target
 * @param {HTTP.Resource} object
 * @returns {UI.Actions}
 */
export function objectActions(view, target, object) {
  const { kind, parent, name } = target;
  const deletion = view.deletion ? view.deletion(target, object) : kinds[kind].verbs.includes("delete") && {};
  return [...(view.actions?.({ kind, parent, name }, object) ?? []), deletion && deleteAction(target, deletion)];
}

const joinPrograms = {
  host: { program: "metald", join: "join", start: "serve" },
  node: { program: "freehold-agent", join: "enroll", start: "run" },
};

export const secretNotice = html`<${Notice} health="warning">The token is not shown again.<//>`;

/**
 * Returns a function that shows the commands with which a host or node joins this server.
 * @param {"host" | "node"} noun
 * @returns {Promise<(flags: UI.Flags) => UI.Content>}
 */
export async function joinInstructions(noun) {
  const { fingerprint } = await api.get("/status");
  const loopback = /^(localhost|127\.|\[::1\])/.test(location.hostname);
  const { program, join, start } = joinPrograms[noun];
  /** @param {UI.Flags} flags */
  const joinCommand = (flags) => command("sudo", program, join, { server: location.origin, ...flags, fingerprint });
  return (flags) => html`
    <p>1. Install the <code>${program}</code> package on the ${noun}. On Debian or Ubuntu:</p>
    <${Code} text="sudo apt-get install ./${program}_*.deb" />
    <p>2. Connect the ${noun} to this server, and start its service:</p>
    <${Code} text="${joinCommand(flags)} && sudo systemctl enable --now ${program}" />
    <p class="muted">Without the package, <code>${program} ${start}</code> replaces the service.</p>
    ${noun === "node" && html`<p class="muted">If the service has run there before, stop it first, and enroll with <code>sudo -u freehold-agent</code>.</p>`}
    ${loopback && html`<p class="muted">On another machine, replace ${location.host} with an address that it can reach.</p>`}
    ${secretNotice}
  `;
}
