import { session, toast } from "./store.js";

/**
 * @typedef {object} ErrorBody
 * @property {API.Failure["message"] | API.Problem["message"]} message
 * @property {API.Failure["details"] & { fields?: API.Cause[], lints?: API.Lint[] }} [details]
 */

const timeoutSeconds = 60;

/** A failed request. `status` is 0 if there was no response. Each cause has a message, and a field or line. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {string} message
   * @param {UI.Problem[]} [causes]
   */
  constructor(status, message, causes = []) {
    super(message);
    this.status = status;
    this.causes = causes;
  }
}

/**
 * Returns an error about one field of a form.
 * @param {string} field
 * @param {string} message
 */
export const fieldError = (field, message) => new ApiError(400, message, [{ field, message }]);

/**
 * Returns the URL of a route such as "/tenants/{name}", with its parameters replaced by the escaped values.
 * @template {HTTP.AnyRoute} R
 * @param {R} route
 * @param {...(string | undefined)} values
 */
export function path(route, ...values) {
  const url = route.replace(/{\w+}/g, () => encodeURIComponent(String(values.shift())));
  return /** @type {R} */ (url);
}

/**
 * Appends the parameters that have a value to a path.
 * @template {string} R
 * @param {R} base
 * @param {HTTP.Params<R>} params
 * @returns {R}
 */
export function withQuery(base, params) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(params)) {
    if (value) query.append(name, String(value));
  }
  return query.toString() ? /** @type {R} */ (`${base}?${query}`) : base;
}

/**
 * Converts an error response, in the resource API's format or the hub's. A 401 also marks the session as expired.
 * @param {number} status
 * @param {string} text
 */
function toError(status, text) {
  const current = session.get();
  if (status === 401 && current) session.set({ ...current, expired: true });
  try {
    /** @type {ErrorBody} */
    const { message, details } = JSON.parse(text);
    return new ApiError(status, message, details?.causes ?? details?.fields ?? details?.lints);
  } catch {
    return new ApiError(status, `The server responded with status ${status}.`);
  }
}

/**
 * Throws if an object has a private key in place of a public one. The server would refuse it too, but
 * only after the key has left the browser.
 * @param {unknown} body
 */
function refusePrivateKeys(body) {
  const { spec } = Object(body);
  for (const field of ["sshKeys", "publicKeys"]) {
    if (/PRIVATE KEY|PuTTY-User-Key-File/.test(JSON.stringify(spec?.[field] ?? ""))) {
      throw fieldError(`spec.${field}`, "this is a private key, and was not sent; use the file that ends in .pub");
    }
  }
}

/**
 * Sends a request for a path below /api/v1, and returns the Response. It throws an ApiError on failure.
 * @param {string} method
 * @param {string} url
 * @param {unknown} [body]
 * @param {HTTP.Options} [options]
 */
export async function send(method, url, body, { headers, signal = AbortSignal.timeout(timeoutSeconds * 1000) } = {}) {
  refusePrivateKeys(body);
  let response;
  try {
    response = await fetch(`/api/v1${url}`, {
      method,
      signal,
      body: JSON.stringify(body),
      headers: { ...(body !== undefined && { "Content-Type": "application/json" }), ...headers },
    });
  } catch {
    const outcome = method === "GET" ? "" : " The request may still have taken effect.";
    throw new ApiError(0, `The server did not respond.${outcome}`);
  }
  if (!response.ok) throw toError(response.status, await response.text());
  // Each warning has the form: 299 - "quoted text"
  for (const [, warning] of (response.headers.get("Warning") ?? "").matchAll(/299 \S+ "((?:[^"\\]|\\.)*)"/g)) {
    toast(warning.replace(/\\(["\\])/g, "$1"), "warning");
  }
  return response;
}

/** @param {Parameters<typeof send>} args */
async function json(...args) {
  const response = await send(...args);
  return response.status === 204 ? null : response.json();
}

/** @type {HTTP.Client} */
export const api = {
  get: (url) => json("GET", url),
  post: (url, body, options) => json("POST", url, body, options),
  put: (url, body, options) => json("PUT", url, body, options),
  patch: (url, body, options = { headers: { "Content-Type": "application/merge-patch+json" } }) =>
    json("PATCH", url, body, options),
  delete: (url) => json("DELETE", url),
};

/**
 * Returns the items on all pages of a list with offset and limit parameters.
 * @template {HTTP.Route<"get">} R
 * @param {R} url
 * @param {HTTP.Params<R>} [params]
 * @returns {Promise<HTTP.Item<R>[]>}
 */
export async function listAll(url, params) {
  const items = [];
  for (;;) {
    /** @type {{ items: HTTP.Item<R>[], total: number }} */
    const page = await json("GET", withQuery(String(url), { ...params, limit: 500, offset: items.length }));
    items.push(...page.items);
    if (page.items.length === 0 || items.length >= page.total) return items;
  }
}

/**
 * Yields the complete lines of a streamed response, in batches.
 * @param {Response} response
 */
export async function* readLines(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (;;) {
    const chunk = await reader.read();
    if (chunk.done) break;
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop() ?? "";
    yield lines;
  }
  if (partial) yield [partial];
}

/**
 * Hands a download to the browser, which shows its progress.
 * @param {string} href
 * @param {string} download
 */
export const saveLink = (href, download) => Object.assign(document.createElement("a"), { href, download }).click();

/**
 * Saves a small response as a file. Unlike saveLink, it throws the server's error.
 * @param {HTTP.Route<"get">} url
 * @param {string} filename
 */
export async function download(url, filename) {
  const response = await send("GET", url);
  saveBlob(await response.blob(), filename);
}

/**
 * @param {Blob} blob
 * @param {string} filename
 */
export function saveBlob(blob, filename) {
  const href = URL.createObjectURL(blob);
  saveLink(href, filename);
  URL.revokeObjectURL(href);
}

/**
 * Uploads a file with PUT. Unlike fetch, XMLHttpRequest reports the progress.
 * @param {HTTP.Route<"put">} url
 * @param {File} file
 * @param {{ signal: AbortSignal, onProgress(sent: number, total: number): void }} options
 * @returns {Promise<void>}
 */
export function upload(url, file, { signal, onProgress }) {
  return new Promise((resolve, reject) => {
    const xhr = new XMLHttpRequest();
    xhr.open("PUT", `/api/v1${url}`);
    xhr.setRequestHeader("Content-Type", "application/octet-stream");
    xhr.upload.onprogress = (event) => onProgress(event.loaded, event.total);
    xhr.onload = () => {
      if (xhr.status < 300) resolve();
      else reject(toError(xhr.status, xhr.responseText));
    };
    const interrupted = () => reject(new ApiError(0, "The upload was interrupted."));
    xhr.onerror = interrupted;
    xhr.onabort = interrupted;
    signal.addEventListener("abort", () => xhr.abort());
    xhr.send(file);
  });
}
