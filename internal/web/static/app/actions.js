// Actions that several kinds share. See form.js for their properties.
import { html } from "../lib/core.js";
import { api, withQuery } from "./api.js";
import { cli, command, parseLabels } from "./format.js";
import { cliArgs, collectionPath, kinds, objectPath, pageOf } from "./kinds.js";
import { navigate } from "./router.js";
import { Code, Notice } from "./ui.js";

export const nameField = { name: "name", label: "Name", path: "metadata.name", required: true };
export const optionalName = { ...nameField, required: false, placeholder: "Generated" };
export const labelsField = {
  name: "labels",
  label: "Labels",
  path: "metadata.labels",
  placeholder: "key=value, key=value",
};

/** Returns the metadata that nameField and labelsField describe. */
export const metadataOf = ({ name, labels = "" }) => ({ name: name || undefined, labels: parseLabels(labels) });

/** Creates an object and opens its page. */
export async function create(kind, object, parent) {
  const { metadata } = await api.post(collectionPath(kind, parent), object);
  navigate(pageOf({ kind, parent, name: metadata.name }));
}

/** Returns the properties of an action that merges `spec(values)` into an object's spec. */
export const patchSpec = (target, spec) => ({
  role: kinds[target.kind].writeRole,
  submit: (values) => api.patch(objectPath(target), { spec: spec(values) }),
  equivalent: (values) => cli("patch", ...cliArgs(target), "-p", JSON.stringify({ spec: spec(values) })),
});

/** Returns the action that deletes an object. The values of its `fields` become query parameters. */
export function deleteAction(target, options) {
  const kind = kinds[target.kind];
  const flags = (values) => Object.fromEntries(Object.entries(values).filter(([, value]) => value === true));
  const kebab = ([name, value]) => [name.replace(/[A-Z]/g, (c) => `-${c.toLowerCase()}`), value];
  return {
    label: "Delete",
    title: `Delete ${kind.noun} ${target.title ?? target.name}`,
    role: kind.writeRole,
    danger: `The ${kind.noun} will be deleted. This cannot be undone.`,
    submit: (values) => api.delete(withQuery(objectPath(target), flags(values))),
    equivalent: (values) =>
      cli("delete", ...cliArgs(target), Object.fromEntries(Object.entries(flags(values)).map(kebab))),
    done: `Deleting ${target.title ?? target.name}.`,
    then: () => navigate(kind.nested ? pageOf({ kind: kind.parent, name: target.parent }) : `/ui/${kind.plural}`),
    ...options,
  };
}

export const secretNotice = html`<${Notice} health="warning">The token is not shown again.<//>`;

/** Returns a function that shows the commands with which a host or node joins this server. */
export async function joinInstructions(noun) {
  const { fingerprint } = await api.get("/status");
  const loopback = /^(localhost|127\.|\[::1\])/.test(location.hostname);
  return (join, flags, start) => html`
    <p>Run this on the ${noun}${noun === "host" && " as root"}:</p>
    <${Code} text=${`${command(...join, { server: location.origin, ...flags, fingerprint })}\n${start}`} />
    ${loopback && html`<p class="muted">On another machine, replace ${location.host} with an address that it can reach.</p>`}
    ${secretNotice}
  `;
}
