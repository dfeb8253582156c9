// Turns usage samples into the points of a chart.

/** @typedef {{ time: number, sample?: API.UsageSample }} Point A point without a sample is a gap. */

// Live samples do not adjoin each other, and the history lags them by up to a minute.
const maxLiveSpacing = 15;
const maxHistoryLag = 75;

/** @param {string} time */
export const seconds = (time) => Date.parse(time) / 1000;

/**
 * Returns the points since a time: those of the history, and then the later live ones.
 * @param {API.UsageSample[]} history
 * @param {API.UsageSample[]} live
 * @param {number} since
 */
export function pointsOf(history, live, since) {
  /** @type {Point[]} */
  const points = [];
  let last = since;
  /** @type {(sample: API.UsageSample, tolerance: number) => void} */
  const add = (sample, tolerance) => {
    const start = seconds(sample.start);
    if (seconds(sample.end) <= last) return;
    const gap = start - last > tolerance;
    if (gap) points.push({ time: (last + start) / 2 });
    if (gap || points.length === 0) points.push({ time: Math.max(start, since), sample });
    last = seconds(sample.end);
    points.push({ time: last, sample });
  };
  for (const sample of history) add(sample, 0);
  const recorded = last;
  for (const sample of live) add(sample, last === recorded ? maxHistoryLag : maxLiveSpacing);
  return points;
}
