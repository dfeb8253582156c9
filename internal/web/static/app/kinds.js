// The kinds that the server reports in discovery, and the paths of their objects.
import { api, withQuery } from "./api.js";
import { label, words } from "./format.js";

export const labels = {
  tenant: "rezuscloud.io/tenant",
  role: "rezuscloud.io/role",
  nodeGroup: "rezuscloud.io/node-group",
  provider: "rezuscloud.io/provider",
};

// Nodes and streams have their own routes, and are not in discovery.
const hubKinds = [
  {
    kind: "Node",
    singular: "node",
    plural: "nodes",
    path: "/api/v1/nodes",
    description: "A node runs freehold-agent, which runs streams.",
  },
  {
    kind: "Stream",
    singular: "stream",
    plural: "streams",
    parent: "Node",
    parentPath: "/api/v1/nodes/{parent}/streams",
    description: "A stream is a data pipeline or a process that runs on a node.",
  },
];

/** @type {Record<string, string>} */
export const roleNames = { controlplane: "Control plane", worker: "Worker" };

/**
 * Returns the display name of the role in the labels of a machine, VM or node group.
 * @param {API.Metadata["labels"]} [objectLabels]
 * @returns {string | undefined}
 */
export const roleName = (objectLabels) => roleNames[objectLabels?.[labels.role] ?? ""];

/**
 * The API resources by kind.
 * @type {Record<string, UI.KindInfo>}
 */
export const kinds = {};

/** @param {Omit<API.APIResource, "columns" | "manifests" | "schemaPath">} resource */
function register(resource) {
  const { kind, plural, path, verbs } = resource;
  kinds[kind] = { ...resource, verbs: verbs ?? [], nested: !path, noun: words(kind), title: label(plural) };
}

export async function discover() {
  const { items } = await api.get("/api-resources");
  for (const kind of items) register(kind);
  for (const kind of hubKinds) register({ ...kind, verbs: [], readRole: "view", writeRole: "edit" });
}

/**
 * @template {string} K
 * @param {K} kind
 * @param {string} [parent]
 */
export function collectionPath(kind, parent) {
  const { path, parentPath = "" } = kinds[kind];
  const url = path ?? parentPath.replace("{parent}", () => encodeURIComponent(String(parent)));
  return /** @type {HTTP.CollectionRoute<K>} */ (url.replace("/api/v1", ""));
}

/**
 * @template {string} K
 * @param {UI.Ref<K>} target
 */
export function objectPath({ kind, parent, name }) {
  return /** @type {HTTP.ObjectRoute<K>} */ (`${collectionPath(kind, parent)}/${encodeURIComponent(name)}`);
}

/**
 * Returns the URL of a route below an object, such as its "logs".
 * @template {string} K
 * @template {string} S
 * @param {UI.Ref<K>} target
 * @param {S} subresource
 * @returns {`${HTTP.ObjectRoute<K>}/${S}`}
 */
export const subresourcePath = (target, subresource) => `${objectPath(target)}/${subresource}`;

/**
 * Returns the URL of an object's page.
 * @param {UI.Ref} target
 * @param {string} [tab]
 * @returns {string}
 */
export function pageOf({ kind, parent, name }, tab) {
  const { plural, nested } = kinds[kind];
  const segments = nested ? [plural, String(parent), name] : [plural, name];
  return withQuery(`/ui/${segments.map(encodeURIComponent).join("/")}`, { tab });
}

/**
 * Returns the URL of the page that creates an object.
 * @param {string} kind
 * @param {Record<string, string | undefined>} [params]
 */
export const createPage = (kind, params = {}) => withQuery(`/ui/new/${kinds[kind].plural}`, params);

/**
 * Returns the CLI arguments that name an object.
 * @param {UI.Ref} target
 */
export function cliArgs({ kind, parent, name }) {
  const { singular, nested, parent: parentKind } = kinds[kind];
  if (kind === "Stream") return [singular, `${parent}/${name}`];
  if (nested && parentKind) return [singular, name, { [kinds[parentKind].singular]: parent }];
  return [singular, name];
}

/** @param {UI.SummaryParams} params */
export const summaries = (params) => withQuery("/summaries", params);

/**
 * Reports whether an object exists. Unlike a GET of the object, this logs no 404 error in the browser.
 * @param {UI.Ref} target
 */
export async function exists(target) {
  const { total } = await api.get(summaries(target));
  return total > 0;
}

/**
 * Loads an object and its summary. Both are absent if the object does not exist.
 * @param {UI.Ref} target
 */
export async function loadObject(target) {
  const [summary] = (await api.get(summaries(target))).items;
  return { summary, object: summary && (await api.get(objectPath(target))) };
}

/**
 * @param {number} n
 * @param {string} kind
 */
export const countOf = (n, kind) => `${n} ${n === 1 ? kinds[kind].noun : words(kinds[kind].plural)}`;

/**
 * Reports whether an object is in its desired state, so that there is no cause to show.
 * @param {API.Summary} summary
 */
export const isSettled = ({ health }) => health === "healthy" || health === "idle";

/**
 * Returns an object's condition of the given type, if it has one.
 * @param {HTTP.Resource} object
 * @param {string} type
 */
export const conditionOf = (object, type) => object.status?.conditions?.find((c) => c.type === type);
