import { html, render, useEffect, useErrorBoundary, useState } from "../lib/core.js";
import { api } from "./api.js";
import { drafts } from "./drafts.js";
import { ActionDialog, Dialog, Form, perform } from "./form.js";
import { discover, kinds, summaries } from "./kinds.js";
import { connected, delay, overdue, useLiveUpdates, useQuery, useTask } from "./live.js";
import { AccountPage, AuditPage, StatusPage } from "./pages/admin.js";
import { DocsPage } from "./pages/docs.js";
import { OverviewPage } from "./pages/overview.js";
import { CreatePage, KindsPage, ListPage, ObjectPage, SearchPage } from "./pages/resource.js";
import { TopologyPage } from "./pages/topology.js";
import { route } from "./router.js";
import { Search } from "./search.js";
import { SSOButton, SSOPage } from "./sso.js";
import { can, session, toasts } from "./store.js";
import { Card, Empty, Icon, Notice, Page, useElement } from "./ui.js";

const pages = new Map([
  ["/", OverviewPage],
  ["/docs", DocsPage],
  ["/ui/account", AccountPage],
  ["/ui/audit", AuditPage],
  ["/ui/resources", KindsPage],
  ["/ui/search", SearchPage],
  ["/ui/status", StatusPage],
  ["/ui/topology", TopologyPage],
]);

/** @param {string} segment */
function decodeSegment(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/**
 * Renders /ui/KIND, /ui/KIND/[PARENT/]NAME, /ui/new/KIND, or one of `pages`.
 * @param {{ pathname: string }} props
 */
function Content({ pathname }) {
  const [error] = useErrorBoundary((error) => console.error(error));
  if (error) return html`<${Page} title="Error"><${Notice}>This page could not be shown: ${error.message}<//><//>`;
  const FixedPage = pages.get(pathname);
  if (FixedPage) return html`<${FixedPage} />`;
  const [first, ...rest] = pathname.split("/").slice(2).filter(Boolean).map(decodeSegment);
  const kind = Object.values(kinds).find((k) => k.plural === (first === "new" ? rest[0] : first));
  if (kind && !can(kind.readRole)) {
    return html`<${Page} title=${kind.title}><${Notice}>This requires the ${kind.readRole} role.<//><//>`;
  }
  if (kind && first === "new") return html`<${CreatePage} kind=${kind} />`;
  if (kind && rest.length === 0) return html`<${ListPage} kind=${kind} />`;
  if (kind && rest.length === (kind.nested ? 2 : 1)) {
    return html`<${ObjectPage} target=${{ kind: kind.kind, parent: rest.at(-2), name: rest[rest.length - 1] }} />`;
  }
  return html`<${Page} title="Not found"
    ><${Card}
      ><${Empty}>There is no such page. <a href="/">Go to the overview.</a><//><//
    ><//
  >`;
}

/** @typedef {[icon: string, kindOrTitle: string, url?: string, role?: UI.Role]} NavigationEntry */

/** @type {Record<string, NavigationEntry[]>} */
const navigation = {
  "": [
    ["layout-dashboard", "Overview", "/"],
    ["waypoints", "Topology", "/ui/topology"],
  ],
  Kubernetes: [
    ["boxes", "Tenant"],
    ["cpu", "Machine"],
  ],
  Virtualization: [
    ["server", "Host"],
    ["monitor", "VirtualMachine"],
    ["disc", "Image"],
    ["hard-drive", "Volume"],
    ["database", "StoragePool"],
    ["camera", "VMSnapshot"],
    ["archive", "VMBackup"],
    ["calendar-clock", "VMBackupPolicy"],
    ["arrow-right-left", "Migration"],
    ["cable", "Network"],
    ["waypoints", "LoadBalancer"],
    ["network", "AddressPool"],
    ["key-round", "SSHKey"],
  ],
  Streaming: [
    ["workflow", "Stream"],
    ["git-branch", "Rollout"],
    ["radio-tower", "Node"],
    ["key-round", "Secret"],
    ["pencil", "FleetVariable"],
  ],
  Administration: [
    ["users", "User"],
    ["scroll-text", "Audit log", "/ui/audit", "admin"],
    ["git-branch", "Difference"],
    ["radio-tower", "NotificationChannel"],
    ["activity", "Server status", "/ui/status"],
    ["list", "All resources", "/ui/resources"],
    ["book-open", "API reference", "/docs"],
  ],
};

function attentionBadge({ failing = 0, warning = 0 } = {}) {
  const total = failing + warning;
  if (total === 0) return null;
  const health = failing ? "failing" : "warning";
  return html`<span class="badge end ${health}">${total}<span class="hidden"> need attention</span></span>`;
}

/** @param {{ pathname: string }} props */
function Navigation({ pathname }) {
  const counts = useQuery(summaries({ limit: 1 })).data?.counts ?? {};
  /** @param {NavigationEntry} entry */
  function entry([icon, name, url, requiredRole]) {
    const kind = kinds[name];
    if (!can(requiredRole ?? kind?.readRole ?? "view")) return null;
    const href = url ?? `/ui/${kind.plural}`;
    const current = `${pathname.replace("/ui/new/", "/ui/")}/`.startsWith(`${href}/`);
    return html`
      <a href=${href} aria-current=${current ? "page" : undefined}>
        <${Icon} name=${icon} />${kind?.title ?? name}${attentionBadge(counts[name])}
      </a>
    `;
  }
  return Object.entries(navigation).map(
    ([title, entries]) => html`${title && html`<div class="group">${title}</div>`}${entries.map(entry)}`,
  );
}

function Drafts() {
  const links = Object.entries(drafts.use()).map(
    ([url, { title }]) => html`<a href=${url}><${Icon} name="pencil" />${title}</a>`,
  );
  return (
    links.length > 0 &&
    html`<div class="group">Unsaved changes</div>
      ${links}`
  );
}

/** Says why the page may be out of date. */
function ConnectionNotice() {
  const online = connected.use();
  const slow = overdue.use() > 0;
  if (online && !slow) return null;
  const [title, advice] = online
    ? ["Waiting for the server.", "If many console windows show logs, close some of them."]
    : ["Connection lost.", "Reconnecting…"];
  return html`<div class="offline">
    <${Notice} health="warning"><strong>${title}</strong>${` What you see may be out of date. ${advice}`}<//>
  </div>`;
}

/** @param {string} [theme] */
function setTheme(theme) {
  if (!theme) return;
  document.documentElement.dataset.theme = theme;
  localStorage.theme = theme;
}

function toggleTheme() {
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const current = document.documentElement.dataset.theme ?? preferred;
  setTheme(current === "dark" ? "light" : "dark");
}

const brand = html`<a class="brand" href="/"><img src="/static/logo.svg" alt="" />Freehold</a>`;

function Login() {
  const previous = session.get();
  /** @param {UI.Login} login */
  async function enter({ user, role }) {
    if (previous && previous.user !== user) return location.reload();
    await discover();
    session.set({ user, role });
  }
  const fields = [
    {
      name: "username",
      label: "User",
      value: previous?.user,
      required: true,
      attributes: { autocomplete: "username", autofocus: !previous },
    },
    {
      name: "password",
      label: "Password",
      type: "password",
      required: true,
      attributes: { autocomplete: "current-password" },
    },
  ];
  return html`<${SSOButton} newTab=${!!previous} onLogin=${enter} /><${Form}
      fields=${fields}
      submit=${async ({ username, password }) => enter(await api.post("/auth/login", { username, password }))}
      submitLabel="Log in"
      intro=${previous && "Log in again to continue. Your input is kept."}
    />`;
}

function logOut() {
  async function submit() {
    await api.post("/auth/logout");
    drafts.set({});
    location.assign("/");
  }
  const unsaved = Object.keys(drafts.get()).length > 0;
  if (unsaved) perform({ label: "Log out", danger: "Your unsaved changes will be lost.", submit });
  else perform({ label: "Log out", run: submit });
}

/**
 * @param {string} name
 * @param {string} label
 * @param {() => void} onClick
 * @param {object} [props]
 */
const iconButton = (name, label, onClick, props) =>
  html`<button class="quiet" aria-label=${label} title=${label} onClick=${onClick} ...${props}>
    <${Icon} name=${name} />
  </button>`;

const Toasts = () => html`
  <div class="toasts" aria-live="polite">
    ${toasts.use().map((t) => html`<${Notice} health=${t.health} action=${iconButton("x", "Dismiss", t.dismiss)}>${t.text}<//>`)}
  </div>
`;

/** @param {UI.Session} props */
function Console({ user, expired }) {
  const { pathname } = route.use();
  const main = useElement();
  const [menuOpen, setMenuOpen] = useState(false);
  useLiveUpdates(!expired);
  // An admin can change the role, and a login in another tab changes the user.
  const { data: identity } = useQuery(expired ? null : "/auth/whoami");
  useEffect(() => {
    if (identity) session.set({ ...session.get(), user: identity.user, role: identity.role });
  }, [identity?.user, identity?.role]);
  useEffect(() => {
    let previous = route.get().pathname;
    return route.subscribe((url) => {
      setMenuOpen(false);
      if (url.pathname === previous) return;
      previous = url.pathname;
      main.current.focus({ preventScroll: true });
      scrollTo(0, 0);
    });
  }, []);
  return html`
    <a class="skip button" href="#main">Skip to the content</a>
    <header class="top">
      ${iconButton("menu", "Menu", () => setMenuOpen(!menuOpen), { id: "menu", "aria-expanded": menuOpen })} ${brand}
      <${Search} />
      <a class="button quiet end" href="/ui/account" aria-label="Account of ${user}"
        ><${Icon} name="key-round" /><span class="user">${user}</span></a
      >
      ${iconButton("sun-moon", "Switch between light and dark", toggleTheme)}
      ${iconButton("log-out", "Log out", logOut)}
    </header>
    <nav class="sidebar ${menuOpen ? "open" : ""}" aria-label="Main">
      <${Navigation} pathname=${pathname} /><${Drafts} />
    </nav>
    <main id="main" tabindex="-1" ref=${main}>
      ${!expired && html`<${ConnectionNotice} />`}
      <${Content} key=${pathname} pathname=${pathname} />
    </main>
    <${ActionDialog} />
    ${expired && html`<${Dialog} title="Your session has ended"><${Login} /><//>`}
    <${Toasts} />
  `;
}

function App() {
  const user = session.use();
  const { pathname } = route.use();
  const [checking, setChecking] = useState(document.documentElement.dataset.anonymous !== "true");
  /** @type {UI.State<UI.Failure | undefined>} */
  const [error, setError] = useState();
  useTask(async (signal) => {
    while (checking && !signal.aborted) {
      try {
        const { user, role } = await api.get("/auth/whoami");
        await discover();
        return session.set({ user, role });
      } catch (error) {
        if (error.status === 401) return setChecking(false);
        setError(error);
        await delay(2000, signal);
      }
    }
  }, []);
  if (user) return html`<${Console} ...${user} />`;
  if (checking) return error && html`<main class="login">${brand}<${Notice}>${error.message} Retrying…<//></main>`;
  if (pathname === "/docs") return html`<main class="public">${brand}<${DocsPage} /></main>`;
  return html`<main class="login">
    ${brand}<${Card}
      ><h1>Log in</h1>
      <${Login} /><//
    ><a href="/docs">API reference</a>
  </main>`;
}

const Root = () =>
  /^\/ui\/sso(\/callback)?$/.test(route.use().pathname)
    ? html`<main class="login">${brand}<${SSOPage} /></main>`
    : html`<${App} />`;

setTheme(localStorage.theme);
render(html`<${Root} />`, document.body.appendChild(Object.assign(document.createElement("div"), { id: "app" })));
