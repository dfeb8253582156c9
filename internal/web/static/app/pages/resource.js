// The list, detail and creation pages of every kind. A kind's view, which is optional, extends them:
//
//   New                       the component that creates an object, instead of the YAML editor
//   manifest(values, text)    the object that the input to New describes, for "Write YAML"
//   listActions()             the actions of the list, instead of a link to New
//   BelowList                 a component that gets the `names` on a page of the list
//   Overview                  a component for the first tab, above the conditions
//   Events                    a component for the events tab
//   tabs(object)              more tabs, as {id: [title, component]}
//   actions(target, object)   the object's actions
//   deletion(target, object)  properties of the delete action
//
// Components get the properties `target` (a reference), `object` and `summary`.
import { html } from "../../lib/core.js";
import { deleteAction } from "../actions.js";
import { api, withQuery } from "../api.js";
import { discardDrafts, drafts, draftsOn } from "../drafts.js";
import { ActionButton, Actions } from "../form.js";
import { capitalize, label, total, toYAML } from "../format.js";
import { createPage, kinds, objectPath, pageOf, summaries } from "../kinds.js";
import { ObjectList } from "../list.js";
import { useQuery } from "../live.js";
import { ManifestCreator, ManifestEditor } from "../manifest.js";
import { remedy } from "../remedies.js";
import { route, useParams, withParams } from "../router.js";
import { can } from "../store.js";
import {
  Card,
  Code,
  Diff,
  Disclosure,
  Empty,
  Facts,
  link,
  Loaded,
  Notice,
  Page,
  Status,
  Table,
  tags,
  time,
} from "../ui.js";
import { adminViews, AuditTable } from "./admin.js";
import { hostViews } from "./hosts.js";
import { imageViews } from "./images.js";
import { machineViews } from "./machines.js";
import { migrationViews } from "./migrations.js";
import { nodeViews } from "./nodes.js";
import { rolloutViews } from "./rollouts.js";
import { streamViews } from "./streams.js";
import { tenantViews } from "./tenants.js";
import { vmViews } from "./vms.js";

const views = {
  ...adminViews,
  ...migrationViews,
  ...hostViews,
  ...imageViews,
  ...machineViews,
  ...nodeViews,
  ...rolloutViews,
  ...streamViews,
  ...tenantViews,
  ...vmViews,
};

function listActions(k, parent) {
  const creatable = views[k.kind]?.New || k.verbs.includes("create");
  const href = createPage(k.kind, { parent });
  return (
    views[k.kind]?.listActions?.() ?? [
      creatable && { label: `Create ${k.noun}`, href, role: k.writeRole, primary: true },
    ]
  );
}

export function ListPage({ kind: k }) {
  const { parent } = useParams();
  const within = k.parent && parent;
  const plural = k.title.replace(/^.[a-z]/, (s) => s.toLowerCase());
  const description = within
    ? html`Only those of the ${kinds[k.parent].noun} ${link(k.parent, within)}. <a href="/ui/${k.plural}">Show all</a>`
    : k.description;
  return html`
    <${Page} title=${k.title} description=${description} actions=${html`<${Actions} of=${listActions(k, parent)} />`}>
      <${ObjectList}
        Below=${views[k.kind]?.BelowList}
        kind=${k.kind}
        filter=${{ parent: within }}
        empty=${within ? `The ${kinds[k.parent].noun} ${within} has no ${plural}, or does not exist.` : `There are no ${plural} yet.`}
      />
    <//>
  `;
}

export function CreatePage({ kind: k }) {
  const { parent, yaml } = useParams();
  const Form = views[k.kind]?.New;
  const generic = k.verbs.includes("create");
  const toggle = Form && generic && { label: yaml ? "Use the form" : "Write YAML", href: withParams({ yaml: !yaml }) };
  const New = Form && !(yaml && generic) ? Form : generic && ManifestCreator;
  const draft = yaml ? drafts.get()[withParams({ yaml: false })] : undefined;
  const initial = draft && views[k.kind]?.manifest?.(draft.values, draft.text);
  let content = html`<${New}
    key=${withParams({})}
    kind=${k.kind}
    parent=${draft?.values.tenant ?? parent}
    initial=${initial}
  />`;
  if (!New) content = html`<${Notice}>This kind cannot be created here.<//>`;
  if (!can(k.writeRole)) content = html`<${Notice}>This requires the ${k.writeRole} role.<//>`;
  return html`<${Page}
    title="Create ${k.noun}"
    crumbs=${[[k.title, `/ui/${k.plural}`]]}
    actions=${html`<${Actions} of=${[toggle]} />`}
    >${content}<//
  >`;
}

/** Loads an object and its summary. Both are absent if the object does not exist. */
async function load(target) {
  const [summary] = (await api.get(summaries(target))).items;
  return { summary, object: summary && (await api.get(objectPath(target))) };
}

export function ObjectPage({ target }) {
  const k = kinds[target.kind];
  const view = views[k.kind] ?? {};
  const params = useParams();
  const query = useQuery(pageOf(target), { load: () => load(target) });
  const { summary, object } = query.data ?? {};
  const parent = summary?.parent ?? target.parent;
  const crumbs = parent
    ? [
        [kinds[k.parent].title, `/ui/${kinds[k.parent].plural}`],
        [parent, pageOf({ kind: k.parent, name: parent })],
        [k.title, withQuery(`/ui/${k.plural}`, { parent })],
      ]
    : [[k.title, `/ui/${k.plural}`]];
  if (!object) {
    const missing = () =>
      html`<${Card}><${Empty}>The ${k.noun} ${target.name} does not exist. It may have been deleted.<//><//
        ><${OrphanedDrafts} />`;
    return html`<${Page} title=${target.name} crumbs=${crumbs}><${Loaded} query=${query}>${missing}<//><//>`;
  }

  const tabs = {
    "": ["Overview", Overview],
    ...view.tabs?.(object),
    yaml: ["YAML", k.schemaPath ? ManifestEditor : WholeObject],
    events: ["Events", view.Events ?? Events],
  };
  const current = Object.hasOwn(tabs, params.tab) ? params.tab : "";
  const Tab = tabs[current][1];
  const named = { ...target, title: summary.title };
  const deletion = view.deletion ? view.deletion(named, object) : k.verbs.includes("delete") && {};
  const actions = [...(view.actions?.(target, object) ?? []), deletion && deleteAction(named, deletion)];
  return html`
    <${Page}
      title=${summary.title ?? target.name}
      status=${html`<${Status} of=${summary} />`}
      crumbs=${crumbs}
      actions=${html`<${Actions} of=${actions} />`}
    >
      <${Loaded} query=${query}>${() => html`<${Cause} summary=${summary} tab=${current} />`}<//>
      <nav class="tabs" aria-label="Sections">
        ${Object.entries(tabs).map(([id, [title]]) => html`<a key=${id} href=${pageOf(target, id)} aria-current=${id === current ? "page" : undefined}>${title}</a>`)}
      </nav>
      <${Tab} key=${current} target=${target} object=${object} summary=${summary} />
    <//>
  `;
}

/** Shows what was being edited when the object was deleted. */
function OrphanedDrafts() {
  drafts.use();
  const discard = (url) =>
    html`<${ActionButton}
      small
      action=${{ label: "Discard changes", role: "view", run: () => discardDrafts([url]) }}
    />`;
  return draftsOn(route.get().pathname).map(
    ([url, { text }]) => html`<${Card} title="Your unsaved text" actions=${discard(url)}><${Code} text=${text} /><//>`,
  );
}

const WholeObject = ({ object }) => html`<${Card}><${Code} text=${toYAML(object)} /><//>`;

const hasCause = ({ health }) => health !== "healthy" && health !== "idle";

/** Says why an object differs from its desired state, and what to do about it. */
function Cause({ summary, tab: current }) {
  if (!hasCause(summary)) return null;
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

const DesiredAndObserved = ({ object }) => html`
  <div class="grid">
    <${Card} title="Desired"><${Code} text=${toYAML(object.spec ?? {})} /><//>
    <${Card} title="Observed"
      ><${Code} text=${toYAML({ ...object.status, conditions: undefined, observedGeneration: undefined })}
    /><//>
  </div>
`;

function Overview(props) {
  const { target, object, summary } = props;
  const Content = views[target.kind]?.Overview ?? DesiredAndObserved;
  const columns = [
    ["Type", (c) => c.type],
    ["Status", (c) => c.status],
    ["Reason", (c) => c.reason],
    ["Message", (c) => c.message],
    ["Changed", (c) => time(c.lastTransitionTime)],
  ];
  // Conditions that have nothing to report, or that repeat the cause above, are in the YAML tab.
  const conditions = object.status?.conditions?.filter((c) =>
    c.message ? !hasCause(summary) || c.message !== summary.message : (c.type === "Ready") !== (c.status === "True"),
  );
  const { parent } = kinds[target.kind];
  const facts = {
    [parent]: link(parent, summary.parent),
    Created: time(summary.createdAt),
    Updated: time(summary.updatedAt),
    Labels: tags(object.metadata?.labels ?? object.labels),
  };
  return html`
    <${Content} ...${props} />
    ${conditions?.length > 0 && html`<${Card} title="Conditions"><${Table} columns=${columns} rows=${conditions} /><//>`}
    <${Card} title="Metadata"><${Facts} of=${facts} /><//>
  `;
}

/** Returns the recent changes of an object, newest first, each with the text before and after it. */
async function loadEvents(url) {
  const { items } = await api.get(url);
  const text = ({ metadata: { labels, annotations, deletionTimestamp }, spec, status }) =>
    toYAML({ labels, annotations, deletionTimestamp, spec, status });
  return items
    .map(({ type, object }, i) => {
      const previous = items[i - 1]?.object;
      const before = previous?.status?.conditions ?? [];
      const changed = (object.status?.conditions ?? []).filter(
        (c) =>
          (c.status === "True" || c.message) &&
          !before.some((b) => b.type === c.type && b.status === c.status && b.message === c.message),
      );
      let title =
        changed.map((c) => `${c.type} is ${c.status}${c.message ? `: ${c.message}` : ""}`).join("; ") || "Updated";
      if (previous && previous.metadata.generation !== object.metadata.generation) title = "The desired state changed";
      if (type !== "MODIFIED") title = type === "ADDED" ? "Created" : "Deleted";
      return {
        title,
        metadata: object.metadata,
        diff: () => ({ before: previous ? text(previous) : "", after: text(object) }),
      };
    })
    .reverse()
    .slice(0, 100);
}

const EventDiff = ({ event }) => html`<${Diff} ...${event.diff()} />`;

function Events({ target }) {
  const k = kinds[target.kind];
  const query = useQuery(k.verbs.includes("watch") ? `${objectPath(target)}/events` : null, { load: loadEvents });
  const columns = [
    ["Time", (e) => time(e.metadata.updatedAt)],
    ["Change", (e) => html`<${Disclosure} summary=${e.title}><${EventDiff} event=${e} /><//>`],
  ];
  const resource = [k.kind.toLowerCase(), target.parent, target.name].filter(Boolean).join("/");
  return html`
    ${
      k.verbs.includes("watch") &&
      html`
        <${Card} title="Recent changes">
          <${Loaded} query=${query}
            >${(events) => html`<${Table} columns=${columns} rows=${events} rowKey=${(e) => e.metadata.resourceVersion} empty="No recent changes." />`}<//
          >
        <//>
      `
    }
    ${
      can("admin")
        ? html`<${Card} title="Requests" actions=${html`<a href=${withQuery("/ui/audit", { resource })}>Audit log</a>`}
            ><${AuditTable} params=${{ resource, page_size: 20 }}
          /><//>`
        : !k.verbs.includes("watch") &&
          html`<${Card}><${Empty}>Only the audit log has the history of this object.<//><//>`
    }
  `;
}

export function KindsPage() {
  const query = useQuery(summaries({ limit: 1 }));
  return html`
    <${Page} title="All resources" description="Every kind of object that you can read.">
      <${Loaded} query=${query}>
        ${({ counts }) => {
          const columns = [
            ["Name", (k) => html`<a href="/ui/${k.plural}">${k.title}</a>`],
            ["Objects", (k) => total(counts[k.kind])],
            ["Description", (k) => k.description],
          ];
          const rows = Object.values(kinds)
            .filter((k) => counts[k.kind])
            .sort((a, b) => a.title.localeCompare(b.title));
          return html`<${Card}><${Table} columns=${columns} rows=${rows} /><//>`;
        }}
      <//>
    <//>
  `;
}

export const SearchPage = () => html`<${Page} title="Search"><${ObjectList} /><//>`;
