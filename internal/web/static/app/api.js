import { session, toast } from "./store.js";

const timeoutSeconds = 60;

/** A failed request. `status` is 0 if there was no response. Each cause has a message, and a field or line. */
export class ApiError extends Error {
  constructor(status, message, causes = []) {
    super(message);
    this.status = status;
    this.causes = causes;
  }
}

/** Returns an error about one field of a form. */
export const fieldError = (field, message) => new ApiError(400, message, [{ field, message }]);

/** Builds a path, escaping the interpolated values. */
export const path = (parts, ...values) => String.raw({ raw: parts }, ...values.map(encodeURIComponent));

/** Appends the parameters that have a value to a path. */
export function withQuery(base, params) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value)).toString();
  return query ? `${base}?${query}` : base;
}

/** Converts an error response, in the resource API's format or the hub's. A 401 also marks the session as expired. */
function toError(status, text) {
  const current = session.get();
  if (status === 401 && current) session.set({ ...current, expired: true });
  try {
    const { message, details } = JSON.parse(text);
    return new ApiError(status, message, details?.causes ?? details?.fields ?? details?.lints);
  } catch {
    return new ApiError(status, `The server responded with status ${status}.`);
  }
}

/** Sends a request for a path below /api/v1, and returns the Response. It throws an ApiError on failure. */
export async function send(method, url, body, { headers, signal = AbortSignal.timeout(timeoutSeconds * 1000) } = {}) {
  let response;
  try {
    response = await fetch(`/api/v1${url}`, {
      method,
      signal,
      body: JSON.stringify(body),
      headers: { ...(body && { "Content-Type": "application/json" }), ...headers },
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

async function json(...args) {
  const response = await send(...args);
  return response.status === 204 ? null : response.json();
}

export const api = {
  get: (url) => json("GET", url),
  post: (url, body, options) => json("POST", url, body, options),
  put: (url, body, options) => json("PUT", url, body, options),
  patch: (url, body, type = "application/merge-patch+json") =>
    json("PATCH", url, body, { headers: { "Content-Type": type } }),
  delete: (url, options) => json("DELETE", url, undefined, options),
};

/** Returns the items on all pages of a list with offset and limit parameters. */
export async function listAll(url, params = {}) {
  const items = [];
  for (;;) {
    const page = await api.get(withQuery(url, { ...params, limit: 500, offset: items.length }));
    items.push(...page.items);
    if (page.items.length === 0 || items.length >= page.total) return items;
  }
}

/** Yields the complete lines of a streamed response, in batches. */
export async function* readLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (;;) {
    const chunk = await reader.read();
    if (chunk.done) break;
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop();
    yield lines;
  }
  if (partial) yield [partial];
}

/** Hands a download to the browser, which shows its progress. */
export const saveLink = (href, download) => Object.assign(document.createElement("a"), { href, download }).click();

/** Saves a small response as a file. Unlike saveLink, it throws the server's error. */
export async function download(url, filename) {
  const response = await send("GET", url);
  const href = URL.createObjectURL(await response.blob());
  saveLink(href, filename);
  URL.revokeObjectURL(href);
}

/** Uploads a file with PUT. Unlike fetch, XMLHttpRequest reports the progress. */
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
