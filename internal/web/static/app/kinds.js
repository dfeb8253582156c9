// The kinds that the server reports in discovery, and the paths of their objects.
import { api, path, withQuery } from "./api.js";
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
].map((kind) => ({ ...kind, verbs: [], readRole: "view", writeRole: "edit" }));

export const roleNames = { controlplane: "Control plane", worker: "Worker" };

/** The API resources by kind. */
export const kinds = {};

export async function discover() {
  const { items } = await api.get("/api-resources");
  for (const kind of [...items, ...hubKinds]) {
    // The names of nested objects are unique only within their parent.
    kinds[kind.kind] = { ...kind, nested: !kind.path, noun: words(kind.kind), title: label(kind.plural) };
  }
}

export function collectionPath(kind, parent) {
  const { path, parentPath } = kinds[kind];
  return (path ?? parentPath.replace("{parent}", () => encodeURIComponent(parent))).replace("/api/v1", "");
}

// A reference is {kind, parent, name}. Every summary is one.

export const objectPath = ({ kind, parent, name }) => collectionPath(kind, parent) + path`/${name}`;

/** Returns the URL of an object's page. */
export function pageOf({ kind, parent, name }, tab) {
  const { plural, nested } = kinds[kind];
  return withQuery(nested ? path`/ui/${plural}/${parent}/${name}` : path`/ui/${plural}/${name}`, { tab });
}

/** Returns the URL of the page that creates an object. */
export const createPage = (kind, params = {}) => withQuery(path`/ui/new/${kinds[kind].plural}`, params);

/** Returns the CLI arguments that name an object. */
export function cliArgs({ kind, parent, name }) {
  const { singular, nested, parent: parentKind } = kinds[kind];
  if (kind === "Stream") return [singular, `${parent}/${name}`];
  if (nested) return [singular, name, { [kinds[parentKind].singular]: parent }];
  return [singular, name];
}

export const summaries = (params) => withQuery("/summaries", params);

/** Reports whether an object exists. Unlike a GET of the object, this logs no 404 error in the browser. */
export async function exists(target) {
  const { total } = await api.get(summaries(target));
  return total > 0;
}

/** Reports whether an object is in its desired state, so that there is no cause to show. */
export const isSettled = ({ health }) => health === "healthy" || health === "idle";

/** Returns an object's condition of the given type, if it has one. */
export const conditionOf = (object, type) => object.status?.conditions?.find((c) => c.type === type);
