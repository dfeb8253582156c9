// Derives the types of requests and responses from the generated namespace API.
//
// A route is a path of the OpenAPI document without /api/v1, such as "/tenants/{name}". Functions that build
// a URL declare its route as their return type, which lets api.get and the others look up the operation.
export as namespace HTTP;

type Method = "get" | "post" | "put" | "patch" | "delete";
type Content<T> = { content: { "application/json": T } };
type Returns<T> = { responses: { 200: Content<T> } };

/** What the objects of all kinds in discovery have in common. */
export type Resource = Pick<API.Tenant, "kind" | "metadata" | "dryRun"> & {
  spec: Record<string, unknown>;
  status: Pick<API.TenantStatus, "conditions">;
};

/** The routes of a kind that is known only at run time. */
interface GenericPaths {
  "/{plural}": { post: Returns<Resource> & { requestBody: Content<object> } };
  "/{plural}/{name}": {
    get: Returns<Resource>;
    put: Returns<Resource> & { requestBody: Content<object> };
    patch: Returns<Resource> & { requestBody: Content<object> };
    delete: Returns<Resource>;
  };
}

type DocumentedPaths = { [P in keyof API.paths as P extends `/api/v1${infer R}` ? R : never]: API.paths[P] };
interface Paths extends DocumentedPaths, GenericPaths {}

export type AnyRoute = keyof Paths;

/** The routes that support a method. */
export type Route<M extends Method> = { [R in AnyRoute]: Paths[R] extends Record<M, object> ? R : never }[AnyRoute];

type Get<T, Key> = Key extends keyof T ? NonNullable<T[Key]> : never;
type Operation<M extends Method, R> = Get<Get<Paths, R>, M>;
type JSONOf<Message> = Message extends Content<infer T> ? T : null;

/** The body of a successful response. */
export type Result<M extends Method, R> = JSONOf<Get<Get<Operation<M, R>, "responses">, 200 | 201 | 202 | 204>>;

/** An item of the list at a route. */
export type Item<R> = Result<"get", R> extends { items: (infer T)[] } ? T : never;

/** The part of an object that a client sends. The server fills in the rest. */
export type Input<T> = T extends { metadata: infer Metadata; spec: infer Spec }
  ? { kind?: string; metadata: Partial<Metadata>; spec: Partial<Spec> }
  : T;

/** A JSON merge patch, in which null removes a field. */
export type MergePatch<T> = T extends Record<string, unknown> ? { [K in keyof T]?: MergePatch<T[K]> | null } : T;

/** The body of a request. The document has no schemas for merge patches, so they follow the patched object. */
export type Body<M extends Method, R> =
  Operation<M, R> extends { requestBody: { content: { "application/merge-patch+json": unknown } } }
    ? MergePatch<Result<M, R>>
    : Input<JSONOf<Get<Operation<M, R>, "requestBody">>>;

/**
 * T, provided that it has no field that Shape lacks. By itself, tsc rejects unknown fields only in an object
 * literal that is passed directly. It reports such a field as "not assignable to type 'never'".
 */
export type Exact<T, Shape> = T & NoInfer<KnownFields<T, NonNullable<Shape>>>;

type KnownFields<T, Shape> = [keyof Shape] extends [never]
  ? unknown
  : T extends Record<string, unknown>
    ? { [K in keyof T]: K extends keyof Shape ? KnownFields<T[K], NonNullable<Shape[K]>> : never }
    : T;

type KeysOf<T> = T extends object ? keyof T : never;
type ParamNames<Op> = Op extends { parameters: { query?: infer Query } } ? KeysOf<Query> : never;

export type ParamValue = string | string[] | number | boolean | undefined;

/** The query parameters of a route. Other URLs, such as the console's pages, accept any. */
export type Params<R> = R extends keyof DocumentedPaths
  ? { [Name in ParamNames<Operation<Method, R>>]?: ParamValue }
  : Record<string, ParamValue>;

/** The collection of each kind that has a view. */
interface Collections {
  APIToken: "/users/{name}/tokens";
  Apply: "/tenants/{name}/applies";
  ConfigPatch: "/tenants/{name}/patches";
  Difference: "/differences";
  EtcdRestore: "/tenants/{name}/etcd-restores";
  EtcdSnapshot: "/tenants/{name}/etcd-snapshots";
  FleetVariable: "/fleet-variables";
  Host: "/hosts";
  HostToken: "/host-tokens";
  Image: "/images";
  LoadBalancer: "/load-balancers";
  Machine: "/machines";
  Migration: "/migrations";
  Network: "/networks";
  Node: "/nodes";
  NodeGroup: "/tenants/{name}/node-groups";
  NodeToken: "/node-tokens";
  NotificationChannel: "/notification-channels";
  Rollout: "/rollouts";
  Secret: "/secrets";
  SSHKey: "/ssh-keys";
  StoragePool: "/storage-pools";
  Stream: "/nodes/{node_id}/streams";
  Tenant: "/tenants";
  User: "/users";
  VirtualMachine: "/virtual-machines";
  VMBackup: "/vm-backups";
  VMBackupPolicy: "/vm-backup-policies";
  VMRestore: "/vm-restores";
  VMSnapshot: "/vm-snapshots";
  Volume: "/volumes";
}

export type Kind = keyof Collections;
export type CollectionRoute<K> = K extends Kind ? Collections[K] : "/{plural}";

/** The route that adds exactly one parameter to a collection's. */
type ChildRoute<C extends string> = Exclude<Extract<AnyRoute, `${C}/{${string}}`>, `${C}/${string}/${string}`>;

export type ObjectRoute<K> = K extends Kind ? ChildRoute<Collections[K]> : "/{plural}/{name}";
export type ObjectOf<K> = Result<"get", ObjectRoute<K>>;

export interface Options {
  headers?: Record<string, string>;
  signal?: AbortSignal;
}

export interface Client {
  get<R extends Route<"get">>(url: R): Promise<Result<"get", R>>;
  post: Write<"post">;
  put: Write<"put">;
  patch: Write<"patch">;
  delete<R extends Route<"delete">>(url: R): Promise<Result<"delete", R>>;
}

type Write<M extends Method> = <R extends Route<M>, B extends Body<M, R>>(
  url: R,
  body?: Exact<B, Body<M, R>>,
  options?: Options,
) => Promise<Result<M, R>>;
