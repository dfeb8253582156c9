// Keeps a change from overwriting someone else's.
import { ApiError, send } from "./api.js";
import { objectPath } from "./kinds.js";

/**
 * @template T
 * @typedef {object} GuardedWrite
 * @property {(object: T) => string} format
 * @property {(seen: T, latest: T, values: UI.Values) => boolean} [conflicts]
 * @property {(latest: T, values: UI.Values) => Promise<unknown>} write
 */

const maxAttempts = 3;

/** The object was changed by someone else. `diff` has its text `before` and `after` that change. */
export class ConflictError extends ApiError {
  /**
   * @param {string} before
   * @param {string} after
   */
  constructor(before, after) {
    super(409, "Nothing was saved, because someone else has changed this in the meantime.");
    this.diff = { before, after };
  }
}

/**
 * Reads an object and passes it to `write`. If the server rejects the write because the object has changed
 * since the read, it starts over: the change is often only a status update. A ConflictError is never retried.
 * @template {string} K
 * @template T
 * @param {UI.Ref<K>} target
 * @param {(latest: HTTP.ObjectOf<K>) => Promise<T>} write
 */
export async function withLatest(target, write) {
  for (let attempt = 1; ; attempt++) {
    try {
      const response = await send("GET", objectPath(target));
      return await write(await response.json());
    } catch (error) {
      const stale = !(error instanceof ConflictError) && [409, 412].includes(error.status);
      if (!stale || attempt === maxAttempts) throw error;
    }
  }
}

/**
 * Returns the submit function of a form that edits `object`. That function reads the latest version and
 * calls `write`, unless `conflicts` reports a relevant change since the version that the user has seen.
 * It then throws a ConflictError, which shows the user both versions as `format` renders them. The user
 * has now seen the change, so submitting again succeeds.
 * @template {string} K
 * @param {UI.Ref<K>} target
 * @param {HTTP.ObjectOf<K>} object
 * @param {GuardedWrite<HTTP.ObjectOf<K>>} options
 * @returns {(values: UI.Values) => Promise<unknown>}
 */
export function unlessChanged(target, object, { format, conflicts = (a, b) => format(a) !== format(b), write }) {
  let seen = object;
  return (values) =>
    withLatest(target, (latest) => {
      if (!conflicts(seen, latest, values)) return write(latest, values);
      const error = new ConflictError(format(seen), format(latest));
      seen = latest;
      throw error;
    });
}

/**
 * @param {unknown} value
 * @returns {value is Record<string, unknown>}
 */
const isMap = (value) => typeof value === "object" && value !== null;

/**
 * @param {unknown} value
 * @param {string} key
 */
const child = (value, key) => (isMap(value) ? value[key] : undefined);

/**
 * Returns `base` with null for each value that differs in `mine`. From then on, rebase treats that value as
 * changed by the user, even if the user types the original value again.
 * @param {unknown} base
 * @param {unknown} mine
 * @returns {unknown}
 */
export function markChanged(base, mine) {
  if (!isMap(mine)) return mine === base ? base : null;
  return Object.fromEntries(Object.keys(mine).map((key) => [key, markChanged(child(base, key), mine[key])]));
}

/**
 * A three-way merge: takes each value from `mine` if it differs from `base`, and otherwise from `theirs`.
 * @template T
 * @param {unknown} base
 * @param {T} mine
 * @param {T} theirs
 * @returns {T}
 */
export function rebase(base, mine, theirs) {
  if (!isMap(mine)) return mine === base ? theirs : mine;
  const keys = Object.keys({ ...theirs, ...mine });
  const merged = keys.map((key) => [key, rebase(child(base, key), mine[key], child(theirs, key))]);
  return Object.fromEntries(merged);
}
