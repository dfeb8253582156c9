// The types that the console's modules share.
import type { ComponentChildren } from "preact";
import type { Dispatch, StateUpdater } from "preact/hooks";

export as namespace UI;

export type Content = ComponentChildren;
export type Component<Props> = (props: Props) => Content;

/** The result of useState. */
export type State<T> = [T, Dispatch<StateUpdater<T>>];

/** The result of `condition && value`. */
export type Maybe<T> = T | false | 0 | "" | null | undefined;

export type Health = API.Summary["health"];
export type Role = API.Identity["role"];
export type Login = Pick<API.Identity, "user" | "role">;
export type Session = Login & { expired?: boolean };
export type SummaryParams = HTTP.Params<"/summaries">;

/** A value that components share. */
export interface Store<T> {
  get(): T;
  set(value: T): void;
  /** Returns a function that unsubscribes. */
  subscribe(listener: (value: T) => void): () => void;
  /** A hook that returns the value, and renders its caller again after each `set`. */
  use(): T;
}

/** A reference to an object. Every summary is one. */
export interface Ref<K extends string = string> {
  kind: K;
  name: string;
  parent?: string;
  title?: string;
}

/** A kind, as discovery describes it. */
export interface KindInfo extends Omit<API.APIResource, "columns" | "manifests" | "schemaPath"> {
  schemaPath?: API.APIResource["schemaPath"];
  verbs: string[];
  /** Whether names are unique only within the parent. */
  nested: boolean;
  noun: string;
  title: string;
}

/** One cause of an error. It is about a field of a form, or about a line of a text. */
export type Problem = Partial<API.Cause & API.Lint> & { message: string };

/** A caught error. The optional fields are those of ApiError and ConflictError. */
export interface Failure extends Error {
  status?: number;
  causes?: Problem[];
  diff?: { before: string; after: string };
}

/** The result of useQuery. It has neither field while the first request runs. */
export interface Query<T> {
  data?: T;
  error?: Failure;
}

export interface QueryOptions {
  /** An interval in milliseconds, for data that changes without an event. */
  poll?: number;
  /** Whether to return the previous key's data until the new data arrives. */
  keep?: boolean;
}

export type Column<Row> = [heading: string, cell: (row: Row) => Content];
export type Columns<Row> = Maybe<Column<Row>>[];

export interface Progress {
  name: string;
  value?: number;
  max?: number;
  format?: (value: number) => string;
}

/** Command-line flags, by their names without dashes. */
export type Flags = Record<string, string | number | boolean | undefined>;

/** The value of a machine picker: the role of the machine at each address. */
export type Picks = Record<string, string>;

export type FieldValue = string | boolean | File | Picks | undefined;

/** The input of a form, by field name. `Special` declares the fields that are not plain text. */
export type Values<Special = unknown> = Special & Record<string, string>;

export type SetValues = (change: (old: Values) => Values) => void;

type SpecField<T> = T extends { spec: infer Spec } ? keyof Spec & string : never;

/** A field of a request, as the causes of an error name it. */
export type FieldPath =
  | `metadata.${keyof API.Metadata}`
  | `spec.${SpecField<HTTP.ObjectOf<HTTP.Kind>>}`
  | `spec.${keyof API.AddressPoolSpec}`
  | `spec.rootfs.${keyof API.ImageSource}`
  | `spec.ceph.${keyof API.CephPool}`
  | `spec.hardware.${keyof API.AtlasHardware}`
  | `spec.ports[0].${keyof API.LoadBalancerPort | `healthCheck.${"port" | "path"}`}`
  | `spec.limits.${keyof API.Limits}`
  | `spec.retention.${keyof API.Retention}`
  | `spec.etcdSnapshots.${keyof API.EtcdSnapshotPolicy}`
  | `spec.network.firewall.${keyof API.Firewall}`
  | keyof API.Stream;

/** An input of a form. It has at most one of `type`, `options`, `kind` and `control`. */
export interface Field<Name = string> {
  name: Name;
  label: string;
  /** The API fields whose errors this input shows, besides those for `name`. */
  path?: FieldPath | FieldPath[];
  /** The initial value. */
  value?: string | boolean | Picks;
  /** Returns what the input shows until the user changes it. Until then, its value is undefined. */
  fallback?(values: Values): string;
  /** Returns the values to replace after the user has changed this field. */
  adjust?(values: Values): Record<string, FieldValue>;
  /** For a list, the noun with which an error names one of its items. */
  item?: string;
  help?: string;
  placeholder?: string;
  required?: boolean;
  /** Further attributes of the input element. */
  attributes?: object;
  /** Reports whether the field is shown. */
  when?(values: Values): boolean;
  /** The type of the input element, or "textarea". */
  type?: string;
  /** The choices of a select, as {value: text}. */
  options?: Record<string, string>;
  /** Returns choices that depend on the other fields. */
  optionsFor?(values: Values): Record<string, string>;
  /** Adds the choice "Other", which shows a text input with this label. */
  other?: string;
  /** Makes the field a select of the objects of this kind, other than the one named `except`. */
  kind?: string;
  except?: string;
  /** A component that replaces the input element. */
  control?(props: { value: FieldValue; onChange(value: FieldValue): void }): Content;
}

export interface SubmitContext {
  /** Is aborted when the form closes. */
  signal: AbortSignal;
  onProgress(progress: Progress): void;
}

export interface Form {
  intro?: Content;
  /** Says what will be lost. */
  danger?: Content;
  /** A name that the user must type before submitting. */
  confirm?: string;
  fields?: Field[];
  /** May return content to show in place of the form, such as a secret. */
  submit(values: Values, context: SubmitContext): Promise<unknown>;
  submitLabel?: string;
  /** Performs a dry run of `submit`, whose consequences the form shows. */
  dryRun?(values: Values): Promise<Pick<HTTP.Resource, "dryRun">>;
  /** Returns the command or YAML that has the same effect. */
  equivalent?(values: Values): string;
}

interface Button {
  label: string;
  /** The role that the action needs. The default is edit. */
  role?: Role;
  /** Only primary and visible actions stay outside the menu. */
  primary?: boolean;
  visible?: boolean;
  /** The message to show after a success. */
  done?: string;
}

export interface LinkAction extends Button {
  href: string;
}

export interface ImmediateAction extends Button {
  run(): unknown;
}

export interface DialogAction extends Button, Form {
  /** The dialog's title. The default is the label. */
  title?: string;
  /** Is called after a success, once the dialog has closed. */
  then?(): void;
}

export type Action = LinkAction | ImmediateAction | DialogAction;
export type Actions = Maybe<Action>[];

/** Unsaved input. */
export interface Draft {
  /** The heading of its page. */
  title?: string;
  values: Values;
  /** An editor's text, and the source that the edit started from. */
  text?: string;
  base?: string;
}

export interface Editor {
  name: string;
  /** The stored text. It may change while the user edits. */
  source: string;
  creating?: boolean;
  readOnly?: boolean;
  fields?: Field[];
  /** `base` is the source that the edit started from. Returns the stored text if that differs from `text`. */
  save(text: string, values: Values, base: string): Promise<string | void>;
  saveLabel?: string;
  /** Performs a dry run, and returns its result. */
  preview?(text: string, values: Values): Promise<Content>;
  /** Returns the consequences of saving. The user must confirm destructive ones. */
  consequences?(text: string): Promise<API.Consequence[] | undefined>;
  lint?(text: string, values: Values): Promise<Problem[]>;
  /** Returns the line of a field that an error names. */
  locate?(text: string, field: string): number;
  /** Returns the command or YAML that has the same effect. */
  equivalent?(text: string, values: Values): string;
}

/** The properties of each tab of an object's page. */
export interface TabProps<K extends string = string> {
  target: Ref<K>;
  object: HTTP.ObjectOf<K>;
  summary: API.Summary;
}

/** Tabs by their ID in the URL. */
export type Tabs<K extends string = string> = Record<string, [title: string, content: Component<TabProps<K>>]>;

/** Overrides of the delete action. Its fields are query parameters of the request. */
interface Deletion<K> extends Partial<DialogAction> {
  fields?: Field<keyof HTTP.Params<HTTP.ObjectRoute<K>> & string>[];
}

/** Extends the generic pages for one kind. */
export interface View<K extends string = string> {
  /** Creates an object, instead of the YAML editor. */
  New?: Component<{ kind: string; parent?: string; initial?: object }>;
  /** Returns the object that the input to New describes, for "Write YAML". */
  manifest?(values: Values, text?: string): HTTP.Input<HTTP.ObjectOf<K>>;
  /** Returns the actions of the list, instead of a link to New. */
  listActions?(): Actions;
  /** Gets the names on the current page of the list. */
  BelowList?: Component<{ names: string[] }>;
  /** The content of the first tab, above the conditions. */
  Overview?: Component<TabProps<K>>;
  /** Replaces the events tab. */
  /** Replaces the audit entries below the events. */
  Requests?: Component<TabProps<K>>;
  /** Returns additional tabs. */
  tabs?(object: HTTP.ObjectOf<K>): Maybe<Tabs<K>>;
  actions?(target: Ref<K>, object: HTTP.ObjectOf<K>): Actions;
  /** The labels of the actions that the list offers for several objects. The default is Delete. */
  bulk?: string[];
  /** Returns the reason why such an action must leave an object alone. */
  skipInBulk?(label: string, object: HTTP.ObjectOf<K>): Maybe<string>;
  /** Changes labels, for a kind that has no merge patch. Null removes a label. */
  setLabels?(target: Ref<K>, labels: Record<string, string | null>): Promise<unknown>;
  /** A falsy result hides the delete action. */
  deletion?(target: Ref<K>, object: HTTP.ObjectOf<K>): Maybe<Deletion<K>>;
}

export type Views = { [K in HTTP.Kind]?: View<K> };
