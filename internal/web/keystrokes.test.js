import assert from "node:assert/strict";
import { test } from "node:test";
import { keystrokes } from "./static/app/keystrokes.js";

test("text is typed on a US keyboard", () => {
  assert.deepEqual(keystrokes("a?\r\n"), [[0x61], [0xffe1, 0x3f], [0xff0d]]);
  assert.throws(() => keystrokes("café"), /"é"/);
});
