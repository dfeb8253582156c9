// Single sign-on: /ui/sso sends the browser to the identity provider, which returns it to /ui/sso/callback.
import { html, useEffect, useState } from "../lib/core.js";
import { api, withQuery } from "./api.js";
import { capitalize } from "./format.js";
import { discover } from "./kinds.js";
import { useTask } from "./live.js";
import { navigate, route } from "./router.js";
import { session } from "./store.js";
import { Card, Code, Notice } from "./ui.js";

/** @typedef {Partial<API.SSOResult> & { error?: UI.Failure }} Outcome */

/** Tells the console's other tabs about a login. */
const logins = new BroadcastChannel("sso");

/**
 * The login button, if the server has a provider. `newTab` keeps this page and its input.
 * @param {{ newTab: boolean, onLogin(login: UI.Login): void }} props
 */
export function SSOButton({ newTab, onLogin }) {
  /** @type {UI.State<string | undefined>} */
  const [url, setURL] = useState();
  useTask(async () => {
    const settings = await api.get("/auth/sso").catch(() => null);
    setURL(settings?.url);
  }, []);
  useEffect(() => {
    logins.onmessage = (event) => onLogin(event.data);
    return () => {
      logins.onmessage = null;
    };
  });
  const { pathname, search, hash } = route.use();
  return (
    url &&
    html`<div class="sso">
      <a
        class="button primary"
        href=${withQuery(url, { next: pathname + search + hash })}
        target=${newTab ? "_blank" : undefined}
        >Log in with single sign-on</a
      >
      <p>or with a password</p>
    </div>`
  );
}

/** @param {Record<string, string>} params */
async function start({ next, challenge }) {
  // The login's cookie must be set on the host that the provider returns to.
  const { url } = await api.get("/auth/sso");
  if (url && new URL(url).origin !== location.origin) {
    location.replace(url + location.search);
    return;
  }
  const redirect = await api.post("/auth/sso/start", { next, challenge });
  location.replace(redirect.url);
}

/** @param {Record<string, string>} params */
async function finish({ state = "", code, error, error_description: errorDescription }) {
  history.replaceState(null, "", location.pathname);
  const result = await api.post("/auth/sso/finish", { state, code, error, errorDescription });
  if (result.code) return result;
  const { user, role, next } = result;
  logins.postMessage({ user, role });
  await discover();
  session.set({ user, role });
  navigate(next, { replace: true });
}

/** @param {Outcome} props */
function Progress({ error, user, code }) {
  if (error) return html`<${Notice}>${capitalize(error.message)}<//><a href="/">Back to the login page</a>`;
  if (!code) return html`<p role="status">Contacting the identity provider…</p>`;
  return html`
    <p>Paste this code into the terminal where you ran <code>freehold login --sso</code>.</p>
    <${Code} text=${code} />
    <${Notice} health="warning"
      >${`If someone sent you this link, close this page. The code would let them act as ${user}.`}<//
    >
  `;
}

export function SSOPage() {
  /** @type {UI.State<Outcome>} */
  const [state, setState] = useState({});
  useTask(async () => {
    const { pathname, searchParams } = route.get();
    const step = pathname.endsWith("/callback") ? finish : start;
    try {
      const result = await step(Object.fromEntries(searchParams));
      setState(result ?? {});
    } catch (error) {
      setState({ error });
    }
  }, []);
  return html`<${Card}>
    <h1>${state.code ? "Log in to the CLI" : "Single sign-on"}</h1>
    <div class="padded"><${Progress} ...${state} /></div>
  <//>`;
}
