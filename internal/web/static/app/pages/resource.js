// The list, detail and creation pages of every kind. A kind may extend them with a UI.View.
import { html } from "../../lib/core.js";
import { objectActions } from "../actions.js";
import { withQuery } from "../api.js";
import { bulkActions } from "../bulk.js";
import { discardDrafts, drafts, draftsOn } from "../drafts.js";
import { ActionButton, Actions } from "../form.js";
import { capitalize, label, total, toYAML } from "../format.js";
import { createPage, isSettled, kinds, loadObject, pageOf, summaries } from "../kinds.js";
import { ObjectList } from "../list.js";
import { useLoader, useQuery } from "../live.js";
import { ManifestCreator, ManifestEditor } from "../manifest.js";
import { remedy } from "../remedies.js";
import { route, useParams, withParams } from "../router.js";
import { can } from "../store.js";
import { Card, Code, Empty, Facts, link, Loaded, Notice, Page, Status, Table, tags, time } from "../ui.js";
import { adminViews, AuditTable } from "./admin.js";
import { backupPolicyViews } from "./backup-policies.js";
import { backupViews } from "./backups.js";
import { differenceViews } from "./differences.js";
import { fleetViews } from "./fleet.js";
import { hostViews } from "./hosts.js";
import { imageViews } from "./images.js";
import { loadBalancerViews } from "./load-balancers.js";
import { machineViews } from "./machines.js";
import { migrationViews } from "./migrations.js";
import { networkViews } from "./networks.js";
import { nodeViews } from "./nodes.js";
import { notificationViews } from "./notifications.js";
import { restoreViews } from "./restores.js";
import { rolloutViews } from "./rollouts.js";
import { streamViews } from "./streams.js";
import { tenantViews } from "./tenants.js";
import { vmViews } from "./vms.js";
import { volumeViews } from "./volumes.js";

// The pages below know an object's kind only at run time. They pass each view objects of its own kind.
const views = /** @type {Record<string, UI.View | undefined>} */ ({
  ...adminViews,
  ...backupPolicyViews,
  ...backupViews,
  ...differenceViews,
  ...migrationViews,
  ...hostViews,
  ...imageViews,
  ...loadBalancerViews,
  ...machineViews,
  ...networkViews,
  ...nodeViews,
  ...notificationViews,
  ...fleetViews,
  ...restoreViews,
  ...rolloutViews,
  ...streamViews,
  ...tenantViews,
  ...vmViews,
  ...volumeViews,
});

/**
 * @param {UI.KindInfo} info
 * @param {string} [parent]
 */
function listActions(info, parent) {
  const creatable = views[info.kind]?.New || info.verbs.includes("create");
  const href = createPage(info.kind, { parent });
  return (
    views[info.kind]?.listActions?.() ?? [
      creatable && { label: `Create ${info.noun}`, href, role: info.writeRole, primary: true },
    ]
  );
}

/** @param {{ kind: UI.KindInfo }} props */
export function ListPage({ kind: info }) {
  const { parent } = useParams();
  const parentKind = info.parent ?? "";
  const within = parentKind && parent;
  const plural = info.title.replace(/^.[a-z]/, (s) => s.toLowerCase());
  const showAll = html`<a href="/ui/${info.plural}">Show all</a>`;
  const description = within
    ? html`Only those of the ${kinds[parentKind].noun} ${link(parentKind, within)}. ${showAll}`
    : info.description;
  return html`
    <${Page}
      title=${info.title}
      description=${description}
      actions=${html`<${Actions} of=${listActions(info, parent)} />`}
    >
      <${ObjectList}
        Below=${views[info.kind]?.BelowList}
        bulk=${(selected) => (can(info.writeRole) ? bulkActions(info, views[info.kind] ?? {}, selected) : [])}
        kind=${info.kind}
        filter=${{ parent: within }}
        empty=${within ? `The ${kinds[parentKind].noun} ${within} has no ${plural}, or does not exist.` : `There are no ${plural} yet.`}
      />
    <//>
  `;
}

/** @param {{ kind: UI.KindInfo }} props */
export function CreatePage({ kind: info }) {
  const { parent, yaml } = useParams();
  const Form = views[info.kind]?.New;
  const acceptsYAML = info.verbs.includes("create");
  const toggle = Form &&
    acceptsYAML && { label: yaml ? "Use the form" : "Write YAML", href: withParams({ yaml: !yaml }) };
  const wantsYAML = yaml || !Form;
  const New = acceptsYAML && wantsYAML ? ManifestCreator : Form;
  const draft = yaml ? drafts.get()[withParams({ yaml: false })] : undefined;
  const initial = draft && views[info.kind]?.manifest?.(draft.values, draft.text);
  let content;
  if (!can(info.writeRole)) {
    content = html`<${Notice}>This requires the ${info.writeRole} role.<//>`;
  } else if (!New) {
    content = html`<${Notice}>This kind cannot be created here.<//>`;
  } else {
    content = html`<${New}
      key=${withParams({})}
      kind=${info.kind}
      parent=${draft?.values.tenant ?? parent}
      initial=${initial}
    />`;
  }
  return html`<${Page}
    title="Create ${info.noun}"
    crumbs=${[[info.title, `/ui/${info.plural}`]]}
    actions=${html`<${Actions} of=${[toggle]} />`}
    >${content}<//
  >`;
}

/** @param {{ target: UI.Ref }} props */
export function ObjectPage({ target }) {
  const info = kinds[target.kind];
  const view = views[info.kind] ?? {};
  const params = useParams();
  const query = useLoader(pageOf(target), () => loadObject(target));
  const { summary, object } = query.data ?? {};
  const parent = summary?.parent ?? target.parent;
  const crumbs =
    parent && info.parent
      ? [
          [kinds[info.parent].title, `/ui/${kinds[info.parent].plural}`],
          [parent, pageOf({ kind: info.parent, name: parent })],
          [info.title, withQuery(`/ui/${info.plural}`, { parent })],
        ]
      : [[info.title, `/ui/${info.plural}`]];
  if (!object || !summary) {
    const missing = () =>
      html`<${Card}><${Empty}>The ${info.noun} ${target.name} does not exist. It may have been deleted.<//><//
        ><${OrphanedDrafts} />`;
    return html`<${Page} title=${target.name} crumbs=${crumbs}><${Loaded} query=${query}>${missing}<//><//>`;
  }

  /** @type {UI.Tabs} */
  const tabs = {
    "": ["Overview", Overview],
    ...(view.tabs?.(object) || {}),
    yaml: ["YAML", info.schemaPath ? ManifestEditor : WholeObject],
    events: ["Events", Events],
  };
  const current = Object.hasOwn(tabs, params.tab) ? params.tab : "";
  const Tab = tabs[current][1];
  const actions = objectActions(view, { ...target, title: summary.title }, object);
  const tabLinks = Object.entries(tabs).map(
    ([id, [title]]) =>
      html`<a key=${id} href=${pageOf(target, id)} aria-current=${id === current ? "page" : undefined}>${title}</a>`,
  );
  return html`
    <${Page}
      title=${summary.title ?? target.name}
      status=${html`<${Status} of=${summary} />`}
      crumbs=${crumbs}
      actions=${html`<${Actions} of=${actions} />`}
    >
      <${Loaded} query=${query}>${() => html`<${Cause} summary=${summary} tab=${current} />`}<//>
      <nav class="tabs" aria-label="Sections">${tabLinks}</nav>
      <${Tab} key=${current} target=${target} object=${object} summary=${summary} />
    <//>
  `;
}

/** Shows what was being edited when the object was deleted. */
function OrphanedDrafts() {
  drafts.use();
  /** @param {string} url */
  const discard = (url) =>
    html`<${ActionButton}
      small
      action=${{ label: "Discard changes", role: "view", run: () => discardDrafts([url]) }}
    />`;
  return draftsOn(route.get().pathname).map(
    ([url, { text = "" }]) =>
      html`<${Card} title="Your unsaved text" actions=${discard(url)}><${Code} text=${text} /><//>`,
  );
}

/** @param {UI.TabProps} props */
const WholeObject = ({ object }) => html`<${Card}><${Code} text=${toYAML(object)} /><//>`;

/**
 * Says why an object differs from its desired state, and what to do about it.
 * @param {{ summary: API.Summary, tab: string }} props
 */
function Cause({ summary, tab: current }) {
  if (isSettled(summary)) return null;
  const { advice, text, tab, href } = summary.health === "progressing" ? {} : remedy(summary);
  if (!summary.message && !advice) return null;
  return html`
    <${Notice}
      health=${summary.health}
      action=${tab && tab !== current && html`<a class="button" href=${href}>${text}</a>`}
    >
      <div>${capitalize(summary.message || label(summary.reason))}</div>
      ${advice && html`<strong>${advice}</strong>`}
    <//>
  `;
}

/** @param {UI.TabProps} props */
const DesiredAndObserved = ({ object }) => html`
  <div class="grid">
    <${Card} title="Desired"><${Code} text=${toYAML(object.spec ?? {})} /><//>
    <${Card} title="Observed"
      ><${Code} text=${toYAML({ ...object.status, conditions: undefined, observedGeneration: undefined })}
    /><//>
  </div>
`;

/**
 * Reports whether the overview lists a condition. The YAML tab has all of them.
 * @param {API.Condition} condition
 * @param {API.Summary} summary
 */
function isNoteworthy({ type, status, message }, summary) {
  if (message) {
    const shownAsCause = !isSettled(summary) && message === summary.message;
    return !shownAsCause;
  }
  // Normally, Ready is the only condition that is true.
  return type === "Ready" ? status !== "True" : status === "True";
}

/** @param {UI.TabProps & { object: Partial<Pick<API.Node, "labels">> }} props */
function Overview(props) {
  const { target, object, summary } = props;
  const Content = views[target.kind]?.Overview ?? DesiredAndObserved;
  /** @type {UI.Columns<API.Condition>} */
  const columns = [
    ["Type", (c) => c.type],
    ["Status", (c) => c.status],
    ["Reason", (c) => c.reason],
    ["Message", (c) => c.message],
    ["Changed", (c) => time(c.lastTransitionTime)],
  ];
  const conditions = object.status?.conditions?.filter((condition) => isNoteworthy(condition, summary)) ?? [];
  const { parent } = kinds[target.kind];
  const facts = {
    ...(parent && { [parent]: link(parent, summary.parent) }),
    Created: time(summary.createdAt),
    Updated: time(summary.updatedAt),
    Labels: tags(object.metadata?.labels ?? object.labels),
  };
  return html`
    <${Content} ...${props} />
    ${conditions.length > 0 && html`<${Card} title="Conditions"><${Table} columns=${columns} rows=${conditions} /><//>`}
    <${Card} title="Metadata"><${Facts} of=${facts} /><//>
  `;
}

/** @param {UI.TabProps} props */
function Requests({ target }) {
  if (!can("admin")) return null;
  const resource = [target.kind.toLowerCase(), target.parent, target.name].filter(Boolean).join("/");
  return html`<${Card} title="Requests" actions=${html`<a href=${withQuery("/ui/audit", { resource })}>Audit log</a>`}
    ><${AuditTable} params=${{ resource, page_size: 20 }}
  /><//>`;
}

/** @param {UI.TabProps} props */
function Events(props) {
  const { kind, parent, name } = props.target;
  const query = useQuery(withQuery("/events", { kind: [kind], parent, name }));
  const Below = views[kind]?.Requests ?? Requests;
  /** @type {UI.Columns<API.ObjectEvent>} */
  const columns = [
    ["Last seen", (e) => time(e.lastTimestamp)],
    [
      "Event",
      (e) =>
        e.type === "Warning" ? html`<${Status} of=${{ health: "warning", reason: e.reason }} />` : label(e.reason),
    ],
    ["Message", (e) => e.message],
    ["Count", (e) => e.count],
  ];
  return html`
    <${Card} title="Recent events">
      <${Loaded} query=${query}
        >${({ items }) => html`<${Table} columns=${columns} rows=${items.slice(-100).reverse()} empty="No recent events." />`}<//
      >
    <//>
    <${Below} ...${props} />
  `;
}

export function KindsPage() {
  const query = useQuery(summaries({ limit: 1 }));
  return html`
    <${Page} title="All resources" description="Every kind of object that you can read.">
      <${Loaded} query=${query}>
        ${({ counts }) => {
          /** @type {UI.Columns<UI.KindInfo>} */
          const columns = [
            ["Name", (info) => html`<a href="/ui/${info.plural}">${info.title}</a>`],
            ["Objects", (info) => total(counts[info.kind])],
            ["Description", (info) => info.description],
          ];
          const rows = Object.values(kinds)
            .filter((info) => counts[info.kind])
            .sort((a, b) => a.title.localeCompare(b.title));
          return html`<${Card}><${Table} columns=${columns} rows=${rows} /><//>`;
        }}
      <//>
    <//>
  `;
}

export const SearchPage = () => html`<${Page} title="Search"><${ObjectList} /><//>`;
