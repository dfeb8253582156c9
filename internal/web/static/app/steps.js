// Decides how far an installation is on the way to its first reachable VM.

/**
 * @typedef {object} Step
 * @property {"todo" | "waiting" | "done"} state
 * @property {API.Summary} [object] What has completed the step, or what it waits for.
 */

/** @param {API.Summary} summary */
const works = ({ health, reason = "" }) =>
  ["healthy", "warning"].includes(health) && !["Cordoned", "Draining", "Deleting"].includes(reason);

/**
 * Returns the state of a step that needs one working object.
 * @param {API.Summary[]} objects
 * @returns {Step}
 */
export function stepOf(objects) {
  const object = objects.find(works);
  if (object) return { state: "done", object };
  return objects.length > 0 ? { state: "waiting", object: objects[0] } : { state: "todo" };
}

/**
 * Reports whether an installation is new enough for the first steps. They outlast the first VM, to say
 * how to connect to it.
 * @param {{ hosts: number, vms: number, otherWorkloads: number }} counts
 */
export function needsFirstSteps({ hosts, vms, otherWorkloads }) {
  return hosts > 0 ? vms <= 1 : otherWorkloads === 0;
}
