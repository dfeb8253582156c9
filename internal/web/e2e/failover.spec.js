// Failover on a sandbox with Ceph.
import { expect, test } from "./fixtures.js";

test.use({ flags: "--machines 0 --hosts 2 --ceph" });

test("failover is turned on, and the console predicts the loss of a host @soak", async ({ page, ui, sandbox }) => {
  const create = (name, flags) =>
    sandbox.cli(`create vm ${name} --image sandbox --memory 128Mi --disk 128Mi ${flags} --wait`);
  await sandbox.cli("wait storage-pool/ceph");
  await create("pinned", "--storage-pool ceph --host-selector freehold.dev/host=h1");
  await create("local", "--host-selector freehold.dev/host=h1");
  await ui.logIn("/ui/virtual-machines/pinned");
  await expect(ui.card("Placement and network")).toContainText(/Failover\s*Off/);
  await ui.open("Set failover");
  await page.getByLabel("Start the VM on another host").check();
  expect(await ui.equivalents()).toEqual(["freehold set vm pinned --failover"]);
  await ui.review("failover-dialog");
  await ui.click("Set failover");
  await expect(ui.card("Placement and network")).toContainText(/Failover\s*On/);

  await page.goto("/");
  await expect(ui.card("Failover")).toContainText(/Cannot absorb.*pinned on h1.*hostSelector/);
  await ui.review("failover-at-risk");

  await sandbox.cli('patch vm pinned -p {"spec":{"placement":null}}');
  await expect(ui.card("Failover")).toContainText(/Can absorb.*1 VM without failover/);
  await page.goto("/ui/hosts/h1");
  await expect(ui.card("If this host is lost")).toContainText(/pinned\s*Fails over\s*To h2.*local\s*Stays down/);
  await ui.review("failover-host");
  await page.goto("/ui/topology?host=h1");
  await expect(ui.card("If h1 goes down")).toContainText(/1 VM down\s*local.*1 VM restarted elsewhere\s*pinned/);
});
