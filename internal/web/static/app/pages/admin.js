import { html } from "../../lib/core.js";
import { create, nameField, patchSpec, secretNotice } from "../actions.js";
import { api, fieldError, listAll, path, withQuery } from "../api.js";
import { ActionButton, PageForm } from "../form.js";
import { capitalize, cli, label } from "../format.js";
import { Filters } from "../list.js";
import { useLoader, useQuery } from "../live.js";
import { useParams } from "../router.js";
import { can, session } from "../store.js";
import { Badge, Card, Code, Facts, Loaded, Notice, Page, pageNumber, Pager, Table, time } from "../ui.js";

/** @typedef {UI.Values<Pick<API.UserSpec, "role">>} UserValues */

const msPerDay = 24 * 60 * 60 * 1000;

/** @type {UI.Field} */
const roleField = {
  name: "role",
  label: "Role",
  path: "spec.role",
  options: {
    view: "view: read only, including logs and stream configs",
    edit: "edit: change workloads",
    admin: "admin: everything",
  },
};

/**
 * @param {string} name
 * @param {string} label
 */
const passwordField = (name, label, autocomplete = "new-password") => ({
  name,
  label,
  type: "password",
  required: true,
  attributes: { autocomplete },
});

/**
 * The API tokens of `user`, or of the logged-in user.
 * @param {{ user?: string }} props
 */
function Tokens({ user }) {
  const url = user ? path("/users/{name}/tokens", user) : "/auth/tokens";
  const query = useLoader(url, listAll);
  /** @type {UI.DialogAction} */
  const issue = {
    label: "Create token",
    role: "view",
    fields: [
      nameField,
      {
        name: "days",
        label: "Lifetime (days)",
        type: "number",
        value: "90",
        path: "spec.expiresAt",
        required: true,
        attributes: { min: 1, max: 3650 },
      },
    ],
    equivalent: (values) =>
      cli("create", "token", values.name || "NAME", { user, ttl: `${Number(values.days) * 24}h` }),
    async submit({ name, days }) {
      const { token } = await api.post(url, {
        metadata: { name },
        spec: { expiresAt: new Date(Date.now() + Number(days) * msPerDay).toJSON() },
      });
      return html`<${Code} text=${token} />${secretNotice}`;
    },
  };
  /**
   * @param {API.APIToken} token
   * @returns {UI.DialogAction}
   */
  const revoke = ({ metadata: { name } }) => ({
    label: "Revoke",
    title: `Revoke the token ${name}`,
    role: "view",
    danger: "Everything that uses this token loses its access immediately.",
    submit: () => api.delete(user ? path("/users/{name}/tokens/{id}", user, name) : path("/auth/tokens/{id}", name)),
    equivalent: () => cli("delete", "token", name, { user }),
  });
  /** @type {UI.Columns<API.APIToken>} */
  const columns = [
    ["Name", (t) => t.metadata.name],
    ["Created", (t) => time(t.metadata.createdAt)],
    ["Expires", (t) => time(t.spec.expiresAt)],
    ["Last used", (t) => time(t.status.lastUsed) ?? "Never"],
    ["", (t) => html`<${ActionButton} small action=${revoke(t)} />`],
  ];
  return html`
    <${Card} title="API tokens" actions=${html`<${ActionButton} small action=${issue} />`}>
      <${Loaded} query=${query}
        >${(rows) =>
          html`<${Table}
            columns=${columns}
            rows=${rows}
            rowKey=${(t) => t.metadata.name}
            empty="A token lets a script act as this user."
          />`}<//
      >
    <//>
  `;
}

/** @type {UI.DialogAction} */
const changePassword = {
  label: "Change password",
  role: "view",
  intro: "Your other sessions will end. API tokens remain valid.",
  fields: [
    passwordField("currentPassword", "Current password", "current-password"),
    passwordField("newPassword", "New password"),
    passwordField("repeated", "Repeat the new password"),
  ],
  done: "Your password was changed.",
  equivalent: () => cli("set", "password"),
  async submit({ currentPassword, newPassword, repeated }) {
    if (newPassword !== repeated) throw fieldError("repeated", "does not match");
    await api.post("/auth/password", { currentPassword, newPassword }).catch((error) => {
      throw error.status === 403 ? fieldError("currentPassword", error.message) : error;
    });
  },
};

export function AccountPage() {
  /** @param {API.Identity} identity */
  const profile = ({ user, role, sso }) => html`
    <${Card} title="Profile" actions=${!sso && html`<${ActionButton} small action=${changePassword} />`}
      ><${Facts} of=${{ User: user, Role: role, Login: sso ? "Single sign-on" : "Password" }}
    /><//>
    ${!sso && html`<${Tokens} />`}
  `;
  return html`<${Page} title="Account"><${Loaded} query=${useQuery("/auth/whoami")}>${profile}<//><//>`;
}

/** @type {UI.Columns<API.AuditEntry>} */
const auditColumns = [
  ["Time", (e) => time(e.time)],
  ["User", (e) => e.principal],
  ["Action", (e) => e.action],
  ["Resource", (e) => e.resource],
  [
    "Outcome",
    (e) => html`<${Badge} health=${e.outcome === "accepted" ? "healthy" : "failing"}>${label(e.code || e.outcome)}<//>`,
  ],
  ["Address", (e) => e.address],
  ["Request ID", (e) => html`<code>${e.correlation_id}</code>`],
];

/** @param {API.PageAuditEntry} page */
const auditTable = ({ items }) =>
  html`<${Table} columns=${auditColumns} rows=${items} rowKey=${(e) => e.id} empty="No requests match." />`;

/** @param {{ params: HTTP.Params<"/audit"> }} props */
export const AuditTable = ({ params }) =>
  html`<${Loaded} query=${useQuery(withQuery("/audit", params))}>${auditTable}<//>`;

/** @type {UI.Field<keyof HTTP.Params<"/audit">>[]} */
const auditFilters = [
  { name: "principal", label: "User" },
  { name: "action", label: "Action", placeholder: "create-tenant" },
  { name: "resource", label: "Resource", placeholder: "tenant/prod" },
  { name: "outcome", label: "Outcome", options: { "": "Any", accepted: "Accepted", rejected: "Rejected" } },
  { name: "correlation_id", label: "Request ID" },
  { name: "since", label: "From", type: "datetime-local" },
  { name: "until", label: "Until", type: "datetime-local" },
];

export function AuditPage() {
  const params = useParams();
  const page = pageNumber(params);
  const filters = auditFilters.map(({ name, type }) => [
    name,
    type && params[name] ? new Date(params[name]).toJSON() : params[name],
  ]);
  const query = useQuery(can("admin") ? withQuery("/audit", { ...Object.fromEntries(filters), page }) : null, {
    poll: 5000,
    keep: true,
  });
  if (!can("admin")) return html`<${Page} title="Audit log"><${Notice}>This requires the admin role.<//><//>`;
  return html`
    <${Page}
      title="Audit log"
      description="Every request that changed something or tried to, and every credential that was issued."
    >
      <${Filters} fields=${auditFilters} error=${query.error} />
      <${Loaded} query=${query}
        >${(list) => html`<${Card}>${auditTable(list)}<//><${Pager} page=${page} size=${list.page_size} total=${list.total} />`}<//
      >
    <//>
  `;
}

export function StatusPage() {
  /** @type {UI.Columns<API.ComponentStatus>} */
  const columns = [
    ["Name", (c) => label(c.name)],
    ["Status", (c) => html`<${Badge} health=${c.status === "ok" ? "healthy" : "failing"} />`],
    ["Since", (c) => time(c.since)],
    ["Message", (c) => capitalize(c.message)],
  ];
  return html`
    <${Page} title="Server status">
      <${Loaded} query=${useQuery("/status", { poll: 5000 })}>
        ${({ version, startedAt, fingerprint, components }) => html`
          <${Card} title="Server">
            <${Facts}
              of=${{
                Version: version.version,
                Started: time(startedAt),
                Platform: `${version.platform}, ${version.goVersion}`,
                OpenTofu: version.openTofu,
                Certificate: fingerprint,
              }}
            />
          <//>
          <${Card} title="Components"><${Table} columns=${columns} rows=${components ?? []} /><//>
        `}
      <//>
    <//>
  `;
}

/** @type {UI.Form} */
const userForm = {
  fields: [nameField, roleField, { ...passwordField("password", "Password"), path: "spec.password" }],
  submitLabel: "Create user",
  /** @param {UserValues} values */
  submit: ({ name, role, password }) => create("User", { metadata: { name }, spec: { role, password } }),
  equivalent: (values) => cli("create", "user", values.name || "NAME", { role: values.role }),
};

/** @param {API.SSOAccount} [sso] */
const accountFacts = (sso) => sso && { "Identity provider": sso.issuer, Account: sso.username, Subject: sso.subject };

/** @type {UI.Views} */
export const adminViews = {
  User: {
    New: () => html`<${PageForm} ...${userForm} />`,
    /** @param {UserValues} values */
    manifest: ({ name, role }) => ({ kind: "User", metadata: { name }, spec: { role, password: "" } }),
    Overview: ({ target, object: { spec, status } }) => html`
      <${Card} title="User"
        ><${Facts}
          of=${{ Role: spec.role, "Last login": time(status.lastLogin) ?? "Never", ...accountFacts(status.sso) }}
      /><//>
      ${!status.sso && html`<${Tokens} user=${target.name} />`}
    `,
    actions: (target, user) => [
      !user.status.sso && {
        label: "Change role",
        visible: true,
        ...patchSpec(
          target,
          user,
          (/** @type {UserValues} */ { role }) => ({ role }),
          (spec) => [{ ...roleField, value: spec.role }],
        ),
      },
      !user.status.sso && {
        ...patchSpec(
          target,
          user,
          ({ password }) => ({ password }),
          () => [{ ...passwordField("password", "New password"), path: "spec.password" }],
        ),
        label: "Set password",
        visible: true,
        dryRun: undefined, // it would send each partly typed password
        equivalent: () => cli("set", "password", target.name),
        done: "The password was set.",
      },
    ],
    skipInBulk: (_, user) => user.metadata.name === session.get()?.user && "you are logged in as this user",
    deletion: (target) => ({
      danger: "The user's sessions and API tokens will stop working. The audit log keeps their requests.",
      confirm: target.name,
    }),
  },
  // A token is created on its user's page, which shows the secret.
  APIToken: {
    listActions: () => [],
    deletion: () => ({ danger: "Everything that uses this token loses its access immediately." }),
  },
};
