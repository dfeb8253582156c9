import assert from "node:assert/strict";
import { test } from "node:test";
import { pointsOf } from "./static/app/samples.js";

const samples = (...periods) =>
  periods.map(([start, end]) => ({ start: new Date(start * 1000).toJSON(), end: new Date(end * 1000).toJSON() }));

test("periods without samples are gaps", () => {
  const history = samples([0, 60], [60, 120], [120, 180], [200, 260]);
  const live = samples([250, 251], [300, 301], [303, 304], [340, 341]);
  const times = pointsOf(history, live, 90).map((point) => (point.sample ? point.time : "gap"));
  assert.deepEqual(times, [90, 120, 180, "gap", 200, 260, 301, 304, "gap", 340, 341]);
});
