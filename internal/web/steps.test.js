import assert from "node:assert/strict";
import test from "node:test";
import { needsFirstSteps, stepOf } from "./static/app/steps.js";

test("a step is done only when one of its objects works", () => {
  for (const [objects, state] of [
    [[], "todo"],
    [[{ health: "failing" }], "waiting"],
    [[{ health: "progressing" }], "waiting"],
    [[{ health: "idle", reason: "Stopped" }], "waiting"],
    [[{ health: "healthy", reason: "Cordoned" }], "waiting"],
    [[{ health: "warning", reason: "Draining" }], "waiting"],
    [[{ health: "warning", reason: "RestartRequired" }], "done"],
    [[{ health: "failing" }, { health: "healthy" }], "done"],
  ]) {
    assert.equal(stepOf(objects).state, state, JSON.stringify(objects));
  }
});

test("the first steps last until the second VM", () => {
  for (const [hosts, vms, otherWorkloads, shown] of [
    [0, 0, 0, true],
    [1, 0, 0, true],
    [1, 1, 3, true],
    [1, 2, 0, false],
    [0, 0, 1, false],
  ]) {
    assert.equal(needsFirstSteps({ hosts, vms, otherWorkloads }), shown, String([hosts, vms, otherWorkloads]));
  }
});
