// Keeps a change from overwriting someone else's.
import { api, ApiError } from "./api.js";
import { objectPath } from "./kinds.js";

const maxAttempts = 3;

/** The object was changed by someone else. `diff` has its text `before` and `after` that change. */
export class ConflictError extends ApiError {
  constructor(before, after) {
    super(409, "Nothing was saved, because someone else has changed this in the meantime.");
    this.diff = { before, after };
  }
}

/**
 * Reads an object and passes it to `write`. If the server rejects the write because the object has changed
 * since the read, it starts over: the change is often only a status update. A ConflictError is never retried.
 */
export async function withLatest(target, write) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await write(await api.get(objectPath(target)));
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
 * Returns `base` with null for each value that differs in `mine`. From then on, rebase treats that value as
 * changed by the user, even if the user types the original value again.
 */
export function markChanged(base, mine) {
  if (typeof mine !== "object") return mine === base ? base : null;
  return Object.fromEntries(Object.keys(mine).map((key) => [key, markChanged(base?.[key], mine[key])]));
}

/** A three-way merge: takes each value from `mine` if it differs from `base`, and otherwise from `theirs`. */
export function rebase(base, mine, theirs) {
  if (typeof mine !== "object") return mine === base ? theirs : mine;
  return Object.fromEntries(
    Object.keys({ ...theirs, ...mine }).map((k) => [k, rebase(base?.[k], mine[k], theirs?.[k])]),
  );
}
