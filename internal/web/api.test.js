import assert from "node:assert/strict";
import test from "node:test";
import { api } from "./static/app/api.js";

test("a private key is not sent in place of a public one", async (t) => {
  const { mock } = t.mock.method(globalThis, "fetch", async () => Response.json({}));
  for (const key of ["-----BEGIN OPENSSH PRIVATE KEY-----", "PuTTY-User-Key-File-3: ssh-ed25519"]) {
    await assert.rejects(api.post("/virtual-machines", { spec: { sshKeys: [key] } }), /was not sent/);
    await assert.rejects(api.put("/ssh-keys/laptop", { spec: { publicKeys: key } }), /was not sent/);
  }
  assert.equal(mock.callCount(), 0);

  await api.post("/virtual-machines", { spec: { sshKeys: ["ssh-ed25519 AAAA"], userData: "PRIVATE KEY" } });
  await api.get("/ssh-keys");
  assert.equal(mock.callCount(), 2);
});
