import assert from "node:assert/strict";
import test from "node:test";
import { buildTopology, tenantImpact } from "./static/app/topology.js";

const vm = (name, host, role, health = "healthy") => ({
  kind: "VirtualMachine",
  name,
  host,
  health,
  labels: { "rezuscloud.io/tenant": "prod", "rezuscloud.io/role": role },
});

function impactOfH1(...members) {
  const hosts = ["h1", "h2", "h3"].map((name) => ({ kind: "Host", name }));
  const groups = buildTopology([...hosts, { kind: "Tenant", name: "prod" }, ...members]);
  return tenantImpact(groups, groups[0]).map((impact) => impact.text);
}

test("a tenant keeps its quorum only with a majority of working control planes", () => {
  const a = vm("a", "h1", "controlplane");
  const b = vm("b", "h2", "controlplane");
  const metal = { ...vm("c", undefined, "controlplane"), kind: "Machine", parent: "prod" };
  for (const [members, want] of [
    [
      [a, b, vm("c", "h3", "controlplane"), vm("w", "h1", "worker")],
      /1 of 3 control planes and 1 of 1 worker; etcd keeps/,
    ],
    [[a, b, metal], /1 of 3 control planes; etcd keeps/],
    [[a, b, vm("c", "h1", "controlplane")], /2 of 3 control planes; etcd has no quorum/],
    [[a, b, vm("c", "h3", "controlplane", "failing")], /1 of 3 control planes; etcd has no quorum/],
    [[a, b], /1 of 2 control planes; etcd has no quorum/],
  ]) {
    assert.match(impactOfH1(...members)[0], want);
  }
  assert.deepEqual(impactOfH1(b), []);
});

test("streams are shown on the VM that is their node", () => {
  const nodes = ["edge", "web"].flatMap((name) => [
    { kind: "Node", name },
    { kind: "Stream", parent: name, name: `${name}-logs` },
  ]);
  const groups = buildTopology([
    { kind: "Host", name: "h1" },
    { kind: "VirtualMachine", name: "web", host: "h1", node: "web" },
    ...nodes,
  ]);
  const streams = groups.map((g) => [g.title, ...g.members.flatMap((m) => m.streams.map((s) => s.name))]);
  assert.deepEqual(streams, [
    ["h1", "web-logs"],
    ["Other nodes", "edge-logs"],
  ]);
});
