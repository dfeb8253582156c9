// The first steps, the forms for VMs and tenants, and actions on several objects. No VM runs here.
import fs from "node:fs";
import { expect, test } from "./fixtures.js";

test.use({ flags: "--machines 0 --image-mirror http://127.0.0.1:1" });

const publicKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB ada";

const get = async (sandbox, object) => JSON.parse(await sandbox.cli(`get ${object} -o json`));
const apply = (sandbox, kind, metadata, spec) => sandbox.cli("apply -f -", JSON.stringify({ kind, metadata, spec }));
const createVM = (sandbox, metadata, spec) =>
  apply(sandbox, "VirtualMachine", metadata, { image: "debian-13", network: { addressPool: "none" }, ...spec });

async function save(ui) {
  await ui.click("Save");
  await expect(ui.dialog).toBeHidden();
}

test("the first steps follow the state, and the VM form shows the server's defaults", async ({ page, ui, sandbox }) => {
  await ui.logIn();
  const steps = ui.card("First steps").getByRole("listitem");
  await ui.act("Add host");
  await expect(ui.dialog).toContainText(/sudo metald join --server .* && sudo systemctl enable --now metald/);
  await ui.review("add-host");
  await ui.click("Done");
  await ui.act("Create address pool", { Addresses: "192.0.2.10-192.0.2.19" });
  await ui.act("Add SSH key", { Name: "laptop", "Public key": publicKey });
  await expect(steps).toHaveText([/Add host/, /Done/, /Done/, /Create VM/, /Once the VM runs/]);

  await page.getByRole("link", { name: "Create VM" }).click();
  await expect(page.getByLabel("Memory (GiB)")).toHaveValue("1");
  await expect(page.getByLabel("Disk (GiB)")).toHaveValue("10");
  await expect(page.getByLabel("Address pool")).toHaveValue("lan");
  await sandbox.cli("create address-pool dmz --range 192.0.2.30");
  await expect(page.getByLabel("Address pool")).toHaveValue("");
  await ui.fill({ Name: "first", Image: "debian-13", Size: "Large", "Address pool": "dmz" });
  await expect(page.getByLabel("CPUs")).toHaveValue("4");
  await ui.fill({ "Memory (GiB)": "1.5" });
  await expect(page.getByLabel("Size").locator(":checked")).toHaveText("Custom");
  await ui.review("vm-form-catalog");
  await ui.click("Create virtual machine");
  await ui.act("Resize", { "Disk (GiB)": "12" });
  await expect(ui.card("Virtual machine")).toContainText("4 CPU · 1.5 GiB memory · 12 GiB disk");
  expect((await get(sandbox, "vm first")).spec).toMatchObject({
    sshKeys: [publicKey],
    network: { addressPool: "dmz" },
  });

  await page.goto("/");
  await expect(steps.nth(3)).toContainText("first");
  await expect(steps.nth(4)).toContainText("Once the VM runs");
  await ui.click("Hide");
  await page.reload();
  await expect(ui.card("Capacity")).toBeVisible();
  await expect(ui.card("First steps")).toBeHidden();
});

test("the firewall form keeps other fields and concurrent rules", async ({ page, ui, sandbox }) => {
  ui.expectedErrors.push(/status of 400.*guarded/);
  await createVM(
    sandbox,
    { name: "guarded" },
    { userData: "#cloud-config", network: { addressPool: "none", publicMbps: 50 } },
  );
  const spec = async () => (await get(sandbox, "vm guarded")).spec;
  const before = await spec();
  await ui.logIn("/ui/virtual-machines/guarded?tab=firewall");
  await ui.open("Edit firewall");
  await page.getByLabel("Enable the firewall").check();
  await ui.click("Add incoming rule");
  await expect(page.getByLabel("Protocol of incoming rule 2")).toBeFocused();
  await ui.fill({ "Ports of incoming rule 2": "443", "Addresses of incoming rule 2": "office" });
  await ui.click("Save");
  await expect(ui.dialog.locator(".error")).toContainText("rule 2");
  await ui.fill({ "Ports of incoming rule 2": "99999", "Addresses of incoming rule 2": "192.0.2.7, 2001:db8::/32" });
  await ui.click("Save");
  await expect(ui.dialog).toContainText("Ports of rule 2");
  await ui.review("firewall-form");
  await ui.fill({ "Ports of incoming rule 2": "443" });
  await save(ui);
  await expect(ui.card("Incoming connections")).toContainText("192.0.2.7/32, 2001:db8::/32");
  await ui.review("firewall");

  const [ssh, https] = (await spec()).network.firewall.ingress;
  const ping = { protocol: "icmp" };
  await ui.open("Edit firewall");
  await ui.click("Remove incoming rule 1");
  await sandbox.cli(
    `patch vm guarded -p ${JSON.stringify({ spec: { network: { firewall: { ingress: [ping, ssh, https] } } } })}`,
  );
  await ui.click("Save");
  await expect(ui.dialog.locator(".added")).toContainText("icmp");
  await save(ui);
  expect((await spec()).network.firewall).toEqual({ ingress: [ping, https], egress: [{ protocol: "any" }] });
  await expect(ui.card("Incoming connections").locator("tbody tr")).toHaveText([/ICMP/, /443/]);
  await ui.open("Edit firewall");
  await page.getByLabel("Enable the firewall").uncheck();
  await save(ui);
  expect(await spec()).toEqual(before);
});

test("a backup policy is created, edited and paused, and the keys are saved", async ({ page, ui, sandbox }) => {
  await ui.logIn("/ui/new/vm-backup-policies");
  await ui.fill({ Name: "nightly", "VM selector": "backup=nightly", Schedule: "" });
  await page.getByLabel("Cron expression").pressSequentially("30 3 * * *");
  await ui.review("backup-policy-form");
  await ui.click("Create VM backup policy");
  await ui.open("Edit policy", { "Keep latest backups": "3", "Keep monthly backups": "0" });
  await save(ui);
  await ui.act("Pause");
  await expect(ui.card("Policy")).toContainText(/Paused.*3 latest, 7 daily, 4 weekly/);
  expect((await get(sandbox, "vm-backup-policy nightly")).spec).toEqual({
    selector: "backup=nightly",
    schedule: "30 3 * * *",
    retention: { last: 3, daily: 7, weekly: 4 },
    paused: true,
  });

  await page.goto("/ui/vm-backups");
  const [download] = await Promise.all([page.waitForEvent("download"), ui.act("Download keys")]);
  const keys = fs.readFileSync(await download.path(), "utf8");
  expect(keys.trim()).toBe(await sandbox.cli("export vm-backup-keys"));
  await ui.act("Add keys", { Keys: `# saved\n${keys}` });
  await expect(ui.dialog).toBeHidden();
});

test("a tenant's forms offer compatible versions, and keep its snapshot policy", async ({ page, ui, sandbox }) => {
  await ui.logIn("/ui/new/tenants");
  const kubernetes = page.getByLabel("Kubernetes version", { exact: true });
  await expect(kubernetes).toHaveValue("1.35.0");
  await ui.fill({ "Talos version": "1.11.5" });
  await expect(kubernetes).toHaveValue("");
  await expect(kubernetes).toContainText("1.34.0");
  await expect(kubernetes).not.toContainText("1.35");

  const etcdSnapshots = { interval: "45m", skipBeforeUpgrade: true };
  await apply(sandbox, "Tenant", { name: "kept" }, { kubernetesVersion: "1.35.0", etcdSnapshots });
  await page.goto("/ui/tenants/kept?tab=etcd");
  await ui.open("Edit schedule", { "Snapshots to keep": "9" });
  await save(ui);
  expect((await get(sandbox, "tenant kept")).spec.etcdSnapshots).toEqual({ ...etcdSnapshots, retain: 9 });
});

test("VMs are labeled, stopped and deleted together", async ({ page, ui, sandbox }) => {
  await createVM(sandbox, { name: "bulk-a", labels: { old: "yes", kept: "yes" } });
  await createVM(sandbox, { name: "bulk-b" }, { power: "stopped" });
  await createVM(sandbox, { name: "bulk-c", labels: { "rezuscloud.io/tenant": "prod" } });
  const results = ui.dialog.getByRole("list", { name: "Results" }).getByRole("listitem");
  await ui.logIn("/ui/virtual-machines?q=bulk");
  await page.getByLabel("Select all on this page").press("Space");
  await ui.review("selection");
  await ui.act("Label", { "Labels to set": "team=web", "Labels to remove": "old" });
  await ui.click("Done");
  await expect(page.getByRole("button", { name: "Label" })).toBeFocused();
  expect((await get(sandbox, "vm bulk-a")).metadata.labels).toEqual({ kept: "yes", team: "web" });

  await ui.act("Stop");
  await expect(results).toHaveText([/bulk-bSkipped/, /bulk-cSkipped.*tenant prod/, /bulk-aAccepted/]);
  await ui.click("Done");
  expect(await sandbox.cli("get vms -l team=web -o jsonpath={.items[*].spec.power}")).toBe("stopped stopped running");

  await page.getByLabel("Select bulk-c").uncheck();
  await ui.open("Delete", { "Type delete-2 to confirm": "delete-2" });
  await expect(ui.dialog.getByRole("list", { name: "Consequences" })).toContainText(/bulk-a.*10 GiB.*bulk-b/);
  await ui.review("bulk-delete");
  // The confirmation does not cover a new VM of the same name.
  await sandbox.cli("delete vm bulk-a");
  await createVM(sandbox, { name: "bulk-a" });
  await ui.click("Delete");
  await expect(results).toHaveText([/bulk-aFailed/, /bulk-bAccepted/]);
  await ui.review("bulk-results");
  await ui.click("Done");
  await expect(ui.main.locator("tbody tr")).toHaveText([/bulk-a/, /bulk-c/]);
  await expect(page.getByLabel("Select bulk-a")).not.toBeChecked();
});

test("the lists of nodes, streams and users have their own actions", async ({ page, ui, sandbox }) => {
  async function actOnAll(name, values) {
    await page.getByLabel("Select all on this page").check();
    await ui.act(name, values);
    await expect(ui.dialog).toContainText("accepted 1 of 1");
    await ui.click("Done");
  }
  await ui.logIn("/ui/nodes");
  await actOnAll("Cordon");
  await actOnAll("Label", { "Labels to set": "site=lab" });
  const node = await page.request.get("/api/v1/nodes/local");
  expect(await node.json()).toMatchObject({ unschedulable: true, labels: { site: "lab" } });

  const config = "input:\n  generate: {interval: 1s, mapping: root = 1}\noutput:\n  drop: {}\n";
  await sandbox.cli(
    "apply -f -",
    JSON.stringify({ kind: "Stream", node: "local", metadata: { name: "tick" }, spec: { config } }),
  );
  await page.goto("/ui/streams");
  for (const name of ["Stop", "Start", "Restart"]) await actOnAll(name);
  await actOnAll("Delete", { "Type delete-1 to confirm": "delete-1" });
  await expect(ui.main).toContainText("There are no streams");

  await page.goto("/ui/users");
  await page.getByLabel("Select admin").check();
  await ui.open("Delete");
  await expect(ui.dialog).toContainText(/Nothing to delete.*logged in as this user/s);
});

test("a Ceph pool is created and edited without showing its key", async ({ page, ui, sandbox }) => {
  const key = `${"A".repeat(38)}==`;
  await ui.logIn("/ui/new/storage-pools");
  await ui.fill({
    Name: "rbd",
    Driver: "ceph",
    "RADOS pool": "vms",
    Monitors: "127.0.0.1:1",
    "Ceph user": "fh",
    Key: key,
  });
  await expect(ui.main.locator(".equivalent")).toContainText("key: KEY");
  await ui.review("new-ceph-pool");
  await ui.click("Create storage pool");
  await expect(ui.card("Storage pool")).toContainText(/ceph.*127.0.0.1:1.*vms.*fh/);

  await ui.act("Edit connection", { Monitors: "127.0.0.1:1, 127.0.0.1:2" });
  await expect(ui.card("Storage pool")).toContainText("127.0.0.1:2");
  const { metadata } = await get(sandbox, "storage-pool rbd");
  await ui.open("Edit connection", { Key: key.replace("AA==", "BA==") });
  expect((await ui.equivalents()).join()).not.toContain("AAAA");
  await ui.review("ceph-connection");
  await ui.click("Edit connection");
  await expect(ui.dialog).toBeHidden();
  const edited = await get(sandbox, "storage-pool rbd");
  expect(edited.metadata.generation).toBeGreaterThan(metadata.generation);
  expect(edited.spec.ceph).toEqual({ monitors: ["127.0.0.1:1", "127.0.0.1:2"], pool: "vms", user: "fh" });
  await ui.review("ceph-pool");

  await page.goto("/ui/new/virtual-machines");
  const failover = page.getByLabel("Start the VM on another host");
  await expect(page.getByLabel("Storage pool")).toBeVisible();
  await expect(failover).toBeHidden();
  await ui.fill({ "Storage pool": "rbd" });
  await failover.check();
  await expect(ui.main.locator(".equivalent")).toContainText(/storagePool: rbd\s+failover: true/);
  await ui.review("new-vm-in-pool");
  await ui.click("Discard changes");
  await sandbox.cli("delete storage-pool rbd --wait=false");
});
