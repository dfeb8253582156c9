import { execFileSync } from "node:child_process";
import http from "node:http";
import { expect, test } from "./fixtures.js";

test.use({ flags: "--machines 5 --hosts 2 --machine-timing fast" });
test.describe.configure({ mode: "serial" });

test("a tenant is created, and its kubeconfig works", async ({ page, ui }) => {
  ui.expectedErrors.push(/status of 400.*dryRun/);
  await ui.logIn("/ui/new/tenants");
  const roles = page.getByRole("combobox", { name: /^Role of/ });
  await roles.nth(0).selectOption("Control plane");
  await roles.nth(1).selectOption("Worker");
  await ui.fill({ Name: "prod", "Kubernetes version": "latest" });
  await ui.click("Create tenant");
  await expect(page.getByLabel("Other Kubernetes version")).toHaveAttribute("aria-invalid", "true");
  await ui.fill({ "Kubernetes version": "1.34.2" });
  await ui.review("tenant-form");
  await ui.click("Create tenant");
  await expect(ui.card("Machines").locator("tbody tr")).toHaveCount(2);
  await ui.review("tenant-forming");
  await ui.expectStatus("Ready");

  const [download] = await Promise.all([page.waitForEvent("download"), ui.click("Download kubeconfig")]);
  expect(download.suggestedFilename()).toBe("prod.kubeconfig");
  const nodes = execFileSync(process.env.FREEHOLD_KUBECTL, [
    "--kubeconfig",
    await download.path(),
    "get",
    "nodes",
    "-o",
    "name",
  ]);
  expect(String(nodes).trim().split("\n")).toHaveLength(2);
});

test("the tenant is scaled, patched, upgraded and backed up @soak", async ({ page, ui, sandbox }) => {
  await ui.logIn("/ui/tenants/prod");
  await page.getByRole("row", { name: "prod-worker" }).getByRole("button", { name: "Scale" }).click();
  await ui.dialog.getByRole("combobox").first().waitFor();
  const unused = await ui.dialog.getByRole("combobox").evaluateAll((all) => all.findIndex((select) => !select.value));
  await ui.dialog.getByRole("combobox").nth(unused).selectOption("Member");
  await expect(ui.dialog).not.toContainText("Not connected");
  await ui.review("tenant-scale");

  // A machine that someone else adds meanwhile stays in the group.
  const selects = await ui.dialog.getByRole("combobox").evaluateAll((all) => all.map((s) => [s.ariaLabel, s.value]));
  const other = selects.find(([, value]) => !value)[0].replace("Role of ", "");
  const group = async () => JSON.parse(await sandbox.cli("get node-group prod-worker -t prod -o json")).spec;
  const addresses = [...(await group()).providerConfig.addresses, other];
  await sandbox.cli(
    `patch node-group prod-worker -t prod -p ${JSON.stringify({ spec: { count: 2, providerConfig: { addresses } } })}`,
  );
  await ui.click("Scale");
  await expect(ui.dialog.locator(".added").last()).toContainText(other);
  await ui.click("Scale");
  await expect(ui.card("Node groups")).toContainText("3 of 3");
  expect((await group()).providerConfig.addresses).toEqual(expect.arrayContaining(addresses));

  await ui.tab("Patches");
  await page.getByRole("link", { name: "Create patch" }).click();
  await ui.fill({ Name: "rack" });
  await ui.click("Dry run");
  await expect(ui.main.locator(".added").filter({ hasText: "example.com/rack" })).toBeVisible();
  await ui.review("patch");
  await ui.click("Create patch");
  await ui.expectStatus("Ready");

  await page.goto("/ui/tenants/prod");
  await ui.act("Upgrade", { "Kubernetes version": "1.35.0" });
  await expect(page.getByRole("progressbar", { name: "Kubernetes 1.35.0" })).toHaveAttribute("value", "4");
  await ui.expectStatus("Ready");
  await ui.tab("etcd");
  await ui.act("Take snapshot", { Name: "manual" });
  await expect(page.getByRole("row", { name: /^manual/ })).toContainText(/ready/i);
  await page.getByRole("link", { name: "manual", exact: true }).click();
  await expect(ui.card("Snapshot")).toContainText("SHA-256");
  await ui.review("etcd-snapshot");
  ui.expectedErrors.push(/status of 409.*etcd-restores/);
  await ui.open("Restore");
  await expect(ui.dialog).toContainText("a restore would discard its data");
  await ui.dialog.getByLabel(/^Force/).check();
  await expect(ui.dialog.getByRole("list", { name: "Consequences" })).toContainText("since the snapshot manual");
  await ui.click("Cancel");
  await page.goto("/ui/tenants/prod?tab=applies");
  await expect(page.getByRole("log")).toContainText("Apply complete");
  await ui.review("tenant-applies");
  await ui.act("Plan");
  await expect(ui.dialog).toContainText("0 to destroy");

  await page.goto("/ui/tenants/prod");
  await ui.card("Machines").getByRole("link").first().click();
  await expect(ui.card("Hardware")).toContainText("GiB");
  await ui.review("machine");
  await ui.tab("Logs");
  await expect(page.getByRole("log")).not.toContainText("No output yet");
});

test("the first steps lead to a VM, and its terminals work", async ({ page, ui }) => {
  await ui.logIn();
  const steps = ui.card("First steps");
  await expect(steps.getByRole("listitem")).toHaveText([/Done/, /Done/, /SSH key/, /Create VM/, /Once the VM runs/]);
  await steps.getByRole("link", { name: "Create VM" }).click();
  await ui.fill({ Name: "web", Image: "sandbox", "Memory (GiB)": "0.125", "Disk (GiB)": "0.5" });
  await ui.review("vm-form");
  await ui.click("Create virtual machine");
  await ui.expectStatus("Running");
  await ui.tab("Terminal");
  await expect(ui.main).toContainText("Connected");
  await expect(async () => {
    await page.keyboard.type(`printf '\\033[38;2;1;200;3msum=%d\\033[0m\\n' $((6*7))\n`);
    await expect(page.locator(".xterm-rows")).toContainText("sum=42", { timeout: 5000 });
  }).toPass();
  await expect(page.getByText("sum=42").first()).toHaveCSS("color", "rgb(1, 200, 3)");
  await ui.review("vm-terminal");
  await page.keyboard.press("Control+]");
  await expect(page.getByLabel("Connection")).toBeFocused();

  await page.goto("/");
  await expect(steps.locator("[aria-current]")).toContainText("freehold ssh web");
  await ui.review("first-steps-connect");
  await steps.getByRole("link", { name: "Open a shell" }).click();
  await expect(ui.main).toContainText("Connected");
  await expect(async () => {
    await page.keyboard.type("echo uid=$(id -u)\n");
    await expect(page.locator(".xterm-rows")).toContainText("uid=0", { timeout: 5000 });
  }).toPass();
});

test("the VM's address is detached and attached", async ({ ui, sandbox }) => {
  await sandbox.cli("create reserved-address www");
  const address = await sandbox.cli("get reserved-address www -o jsonpath={.spec.address}");
  await ui.logIn("/ui/virtual-machines/web");
  await ui.act("Detach address");
  await expect(ui.card("Placement and network")).not.toContainText("Public address");
  await ui.act("Attach address", { Source: "reserved", "Reserved address": "www" });
  await expect(ui.card("Placement and network")).toContainText(address);
});

test("a load balancer is created, shows its VMs and is deleted", async ({ ui }) => {
  await ui.logIn("/ui/new/load-balancers");
  await ui.fill({ Name: "front", "VM selector": "!absent", Port: "80" });
  await ui.click("Create load balancer");
  await expect(ui.card("Virtual machines")).toContainText(/web.*Healthy/);
  await ui.review("load-balancer");
  await ui.act("Delete");
  await expect(ui.main).toContainText("There are no load balancers yet");
});

test("a volume is created, attached, grown, detached and deleted", async ({ page, ui }) => {
  await ui.logIn("/ui/new/storage-pools");
  await ui.fill({ Name: "fast" });
  await ui.click("Create storage pool");
  await ui.main.getByRole("link", { name: "Create volume" }).click();
  await ui.fill({ Name: "data", "Size (GiB)": "0.125" });
  await ui.click("Create volume");
  await expect(ui.card("Volume")).toContainText(/Unallocated.*fast/);

  await page.goto("/ui/new/virtual-machines");
  await page.getByRole("checkbox", { name: "data" }).check();
  await expect(ui.main.locator(".equivalent")).toContainText("- name: data");
  await ui.click("Discard changes");

  await page.goto("/ui/virtual-machines/web");
  await ui.act("Attach volume", { Volume: "data" });
  await expect(ui.card("Volumes")).toContainText(/Attached.*HARDDISK_data/);
  await ui.review("vm-volumes");
  await ui.card("Volumes").getByRole("link", { name: "data" }).click();
  await ui.act("Grow", { "Size (GiB)": "0.25" });
  await expect(ui.card("Volume").getByText("256 MiB", { exact: true })).toBeVisible();
  await ui.review("volume");
  await ui.act("Detach");
  await expect(ui.card("Volume")).toContainText("Detached");
  await ui.act("Move", { "Storage pool": "local" });
  await expect(ui.card("Volume")).toContainText(/Detached.*Storage pool\s*local/);
  await ui.act("Delete", { "Type data to confirm": "data" });
  await expect(ui.main).toContainText("There are no volumes yet");
});

test("a VM is created from an ISO, and its hardware is changed @soak", async ({ page, ui, sandbox }) => {
  await ui.logIn("/ui/new/networks");
  await ui.fill({ Name: "iot", Bridge: "absent", VLAN: "30" });
  await ui.click("Create network");
  await expect(ui.card("Network")).toContainText("absent");

  await page.goto("/ui/new/images");
  await ui.fill({ Name: "setup", Source: "file" });
  await page.getByLabel("File").setInputFiles(process.env.FREEHOLD_INSTALLER);
  await ui.click("Create image");
  await ui.expectStatus("Stored");
  await ui.main.getByRole("link", { name: "Create virtual machine" }).click();
  await expect(page.getByLabel("Installer")).toHaveValue("setup");
  await ui.fill({ Name: "nas", "Memory (GiB)": "0.25", "Disk (GiB)": "0.5", "Disk bus": "sata" });
  await page.getByRole("checkbox", { name: "iot" }).check();
  await ui.review("vm-form-iso");
  await ui.click("Create virtual machine");

  await ui.tab("Hardware");
  await ui.act("Add interface", { Network: "iot", "MAC address": "02:00:00:00:00:10" });
  const interfaces = ui.card("Bridged interfaces").locator("tbody tr");
  await expect(interfaces).toHaveCount(2);
  await ui.review("vm-hardware");
  await ui.act("Remove");
  await expect(interfaces).toHaveText([/02:00:00:00:00:10/]);
  await interfaces.getByRole("link").click();
  await expect(ui.card("Interfaces")).toContainText("nas");
  await ui.review("network");
  await page.goBack();

  // No host has the bridge, so the VM runs only without its interfaces.
  await ui.act("Remove");
  await ui.expectStatus("Running");
  await ui.act("Change hardware", { "Boot order": "cdrom0,disk" });
  await ui.expectStatus("Restart required");
  await expect(ui.card("Hardware from the next start")).toContainText(/CD drive 0, then Disk.*SATA/);
  await ui.act("Eject");
  await ui.act("Insert", { "ISO image": "setup" });
  await expect(ui.card("CD drives")).toContainText("setup");
  await ui.tab("Overview");
  await expect(ui.card("Connect")).toContainText("Open the screen");
  await ui.review("vm-installer");
  await page.goto("/");
  await sandbox.cli("delete vm/nas network/iot image/setup");
});

test("a VM is rolled back, backed up, and restored after its deletion", async ({ page, ui, sandbox }) => {
  await sandbox.cli("create volume records --size 64Mi");
  const spec = { image: "sandbox", memoryMiB: 128, diskMiB: 512, power: "stopped", volumes: [{ name: "records" }] };
  await sandbox.cli("apply -f -", JSON.stringify({ kind: "VirtualMachine", metadata: { name: "db" }, spec }));
  await sandbox.cli("wait vm/db");
  await ui.logIn("/ui/virtual-machines/db");
  await ui.act("Take snapshot", { Name: "first" });
  await ui.expectStatus("Taken");
  await page.goto("/ui/virtual-machines/db?tab=snapshots");
  await ui.open("Roll back", { "Type db to confirm": "db" });
  await expect(ui.dialog.getByRole("list", { name: "Consequences" })).toContainText("Wipes volume records");
  await ui.click("Roll back");
  await ui.expectStatus("Completed");

  await page.goto("/ui/vm-backups");
  await ui.act("Back up now", { "Virtual machine": "db", Name: "saved" });
  await ui.expectStatus("Stored");
  await page.goto("/ui/virtual-machines/db");
  await expect(ui.card("Virtual machine")).toContainText(/Last good backup\s*saved/);
  await ui.tab("Backups");
  await ui.click("Verify");
  await sandbox.cli("wait vm-backup/saved --for=jsonpath={.status.verifications}=1");
  await ui.review("vm-backups");
  await ui.main.getByRole("link", { name: "Clone" }).click();
  await ui.fill({ Name: "copy" });
  await expect(page.getByLabel("Memory (GiB)")).toHaveValue("0.125");
  await expect(ui.main.locator(".equivalent")).toContainText("backup: saved");
  await ui.click("Discard changes");

  await page.goto("/ui/vm-backups");
  await sandbox.cli("delete vm db");
  await ui.main.getByRole("link", { name: "saved" }).click();
  await ui.open("Restore", { "Type db to confirm": "db" });
  await expect(ui.dialog.getByRole("list", { name: "Consequences" })).toContainText("Wipes volume records");
  await ui.review("vm-restore");
  await page.getByLabel("Leave the volume records as it is").check();
  await ui.click("Restore");
  await ui.expectStatus("Completed");
  await expect(ui.card("Restore of db")).toContainText("records");
  await sandbox.cli("delete vm/db volume/records");
});

test("another origin can neither write nor open a terminal", async ({ page, ui, sandbox }) => {
  await ui.logIn();
  // Another port is the same site, so the browser sends the session cookie.
  const attacker = http.createServer((_, response) => response.end("<!doctype html>")).listen(0, "127.0.0.1");
  const other = await page.context().newPage();
  await other.goto(`http://127.0.0.1:${attacker.address().port}`);
  const outcome = await other.evaluate(async (url) => {
    await fetch(`${url}/api/v1/auth/logout`, { method: "POST", mode: "no-cors", credentials: "include" });
    const socket = new WebSocket(`${url.replace("http", "ws")}/api/v1/virtual-machines/web/console?mode=ssh`);
    return new Promise((resolve) => {
      socket.onopen = () => resolve("open");
      socket.onerror = () => resolve("error");
    });
  }, sandbox.url);
  attacker.close().closeAllConnections();
  expect(outcome).toBe("error");
  await page.goto("/ui/audit?action=open-ssh-console");
  // The only request is that of the previous test.
  await expect(ui.main.locator("tbody tr")).toHaveCount(1);
});

test("the VM is resized and moved @soak", async ({ page, ui, sandbox }) => {
  await ui.logIn("/ui/virtual-machines/web");
  await expect(ui.card("Memory").locator(".u-legend")).toContainText("MiB");
  await ui.review("vm");
  await ui.open("Migrate");
  await expect(page.getByLabel("Destination").getByRole("option")).toHaveCount(2);
  await ui.click("Migrate");
  await ui.expectStatus("Completed");
  await ui.review("migration");

  const host = await sandbox.cli("get vm web -o jsonpath={.status.host}");
  await page.goto(`/ui/hosts/${host}`);
  await ui.act("Drain");
  await ui.expectStatus("Drained");
  await ui.act("Allow reboots");
  expect(await sandbox.cli(`get host ${host} -o jsonpath={.spec.allowReboot}`)).toBe("true");
  await ui.act("Uncordon");
  await ui.expectStatus("Ready");

  await page.goto("/ui/virtual-machines/web");
  await ui.open("Resize", { "Memory (GiB)": "0.15625" });
  await sandbox.cli('patch vm web -p {"spec":{"diskMiB":640}}');
  await ui.click("Resize");
  await expect(ui.card("Virtual machine")).toContainText("160 MiB memory · 640 MiB disk");
  await ui.expectStatus("Restart required");
  await ui.act("Stop");
  await ui.expectStatus("Stopped");
  await ui.click("Start");
  await ui.expectStatus("Running");

  await page.goto("/ui/new/images");
  await ui.fill({ Name: "uploaded", Source: "file" });
  await page.getByLabel("File").setInputFiles(`${process.env.FREEHOLD_GUEST}/disk.qcow2`);
  await ui.click("Create image");
  await ui.expectStatus("Stored");
  await ui.review("image");
});

test("a tenant runs on VMs, and the topology shows what a host's loss affects @soak", async ({ page, ui, sandbox }) => {
  await sandbox.cli(
    "rollout start telemetry --selector= -f -",
    "input:\n  generate: {interval: 50ms, mapping: root = 1}\noutput:\n  drop: {}\n",
  );
  await ui.logIn("/ui/new/tenants");
  await ui.fill({ Name: "lab", "Run on": "atlas", "Control planes": "1", Workers: "1" });
  await ui.click("Create tenant");
  await expect(ui.card("Node groups").locator("tbody tr")).toHaveCount(2);
  await ui.tour("progressing", ["/"]);
  await sandbox.cli("wait tenant/lab");
  const host = await sandbox.cli("get vms -l rezuscloud.io/role=controlplane -o jsonpath={.items[0].status.host}");
  await page.goto("/ui/topology");
  await page.getByRole("link", { name: new RegExp(`^${host}`) }).click();
  await expect(ui.card(`If ${host} goes down`)).toContainText(/lab loses 1 of 1 control plane.*no quorum/);
  await ui.review("topology-impact");
  await ui.tour("busy", [
    "/",
    "/ui/topology",
    "/ui/tenants",
    "/ui/tenants/prod",
    "/ui/machines",
    "/ui/hosts",
    `/ui/hosts/${host}`,
    "/ui/virtual-machines",
  ]);
});

test("a plan that destroys resources is approved @soak", async ({ page, ui, sandbox }) => {
  // Replace the worker's VM with one in another network, which OpenTofu cannot change in place.
  const { metadata, spec } = JSON.parse(await sandbox.cli("get vm lab-worker-0 -o json"));
  await ui.logIn("/ui/tenants/lab");
  await ui.act("Pause");
  await ui.expectStatus("Paused");
  await sandbox.cli("label vm lab-worker-0 freehold.dev/owner-");
  await sandbox.cli("delete vm lab-worker-0");
  const vm = {
    kind: "VirtualMachine",
    metadata: { name: metadata.name, labels: metadata.labels },
    spec: { ...spec, userData: undefined, network: { name: "other" } },
  };
  await sandbox.cli("apply -f -", JSON.stringify(vm));
  await ui.act("Resume");

  await expect
    .poll(() => sandbox.cli("get machines -t lab -o jsonpath={.items[*].status.disconnectedAt}"))
    .not.toBe("");

  // Cause applies: the first one adopts the VM, and the next one plans to replace it.
  const change = (hostSelector) =>
    sandbox.cli(
      `patch node-group lab-worker -t lab -p ${JSON.stringify({ spec: { providerConfig: { hostSelector } } })}`,
    );
  const changed = new Set();
  await expect
    .poll(async () => {
      const [{ metadata, status }] = JSON.parse(await sandbox.cli("get applies -t lab -o json")).items;
      if (status.result === "succeeded" && !changed.has(metadata.name)) {
        changed.add(metadata.name);
        await change(`!key${changed.size}`);
      }
      return status.result;
    })
    .toBe("blocked");

  await page.goto("/");
  await page.getByRole("link", { name: "Review the plan" }).click();
  await expect(ui.card("Latest apply")).toContainText("Needs approval");
  await ui.review("tenant-blocked");
  await ui.act("Approve plan", { "Type lab to confirm": "lab" });
  await expect(page.getByRole("row", { name: "approved by admin" })).toContainText("Succeeded");
  expect(await sandbox.cli("get vm lab-worker-0 -o jsonpath={.spec.network.name}")).toBe(spec.network.name);
});

test("the view role can change nothing @soak", async ({ page, ui, sandbox }) => {
  await sandbox.cli("create user viewer --role view --password-stdin", "only looking");
  await ui.logIn("/", "viewer", "only looking");
  const { items } = await (await page.request.get("/api/v1/summaries?limit=500")).json();
  const { items: kinds } = await (await page.request.get("/api/v1/api-resources")).json();
  expect(items.map((s) => s.kind)).not.toContain("User");

  // Visit every tab of one object of each kind.
  for (const s of new Map(items.map((s) => [s.kind, s])).values()) {
    const { plural, path } = kinds.find((k) => k.kind === s.kind) ?? {
      plural: `${s.kind.toLowerCase()}s`,
      path: !s.parent,
    };
    const expectNoControls = async () => {
      await expect(ui.main.locator(".loading")).toHaveCount(0);
      await expect(
        ui.main.locator("button:not(.code *, .problems *), .menu, a[href*='/new/'], .cm-content:not([aria-readonly])"),
      ).toHaveCount(0);
    };
    await page.goto(`/ui/${plural}`);
    await expect(ui.main.getByRole("table").first()).toBeVisible();
    await expectNoControls();
    await page.goto(`/ui/${plural}/${path ? "" : `${s.parent}/`}${s.name}`);
    const tabs = page.getByRole("navigation", { name: "Sections" }).getByRole("link");
    await tabs.first().waitFor();
    for (const tab of await tabs.all()) {
      await expect(tab).not.toHaveText("Terminal");
      await tab.click();
      await expectNoControls();
    }
  }

  // The server rejects every write from the page, except those to the user's own credentials.
  ui.expectedErrors.push(/status of 403/);
  const allowed = await page.evaluate(async () => {
    const { paths } = await (await fetch("/openapi.json")).json();
    const allowed = [];
    for (const [path, operations] of Object.entries(paths)) {
      for (const method of Object.keys(operations)) {
        if (method === "get" || /\/(auth\/|host-join|host-renew)/.test(path)) continue;
        const { status } = await fetch(path.replace(/{\w+}/g, "prod"), { method: method.toUpperCase() });
        if (status !== 403) allowed.push(path);
      }
    }
    return allowed;
  });
  ui.expectedErrors.push(/config-versions\/validate/);
  expect(allowed).toEqual(["/api/v1/config-versions/validate"]);
});

test("the overview explains failures in every layer @soak", async ({ ui, sandbox }) => {
  await sandbox.cli("create vm huge --image sandbox --memory 4000Gi");
  await sandbox.cli("create tenant big --control-planes 3 --workers 9");
  const config =
    "input:\n  generate: {interval: 100ms, mapping: root = 1}\noutput:\n  socket: {network: tcp, address: 127.0.0.1:1}\n";
  await sandbox.cli(
    "apply -f -",
    JSON.stringify({ kind: "Stream", node: "local", metadata: { name: "orders" }, spec: { config } }),
  );
  const [daemon] = sandbox.hostDaemons();
  process.kill(daemon, "SIGSTOP");
  try {
    await ui.logIn();
    const item = (text) => ui.card("Needs attention").getByRole("listitem").filter({ hasText: text });
    await expect(item(/^huge/)).toContainText(/memory.*add a host/s);
    await expect(item(/^big/)).toContainText("Register more machines");
    await expect(item(/^orders/)).toContainText("connection refused");
    await expect(item(/^h\d/)).toContainText("Check that metald is running");
    const host = await item(/^h\d/).getByRole("link").first().getAttribute("href");
    await ui.tour("failing", [
      "/",
      "/ui/topology",
      "/ui/tenants/big",
      "/ui/virtual-machines",
      "/ui/virtual-machines/huge",
      host,
      "/ui/streams/local/orders",
    ]);
  } finally {
    process.kill(daemon, "SIGCONT");
  }
});

test("the deletion of a VM lists its consequences, and needs its name", async ({ page, ui, sandbox }) => {
  await sandbox.cli("create vm doomed --image sandbox --memory 4000Gi");
  await ui.logIn("/ui/virtual-machines/doomed");
  await ui.act("Delete", { "Type doomed to confirm": "doom" });
  await expect(ui.dialog).toContainText(/disk will be lost.*Does not match/s);
  await expect(ui.dialog.getByRole("list", { name: "Consequences" })).toContainText(
    /doomed: the VM is deleted with its disk/,
  );
  await ui.review("delete");
  await ui.fill({ "Type doomed to confirm": "doomed" });
  await ui.click("Delete");
  await expect(page.getByRole("link", { name: "web" })).toBeVisible();
  await expect(page.getByRole("link", { name: "doomed" })).toBeHidden();
});
