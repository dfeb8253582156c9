import { expect, test } from "./fixtures.js";

test.use({ flags: `--machines 0 --hosts ${process.env.SOAK === "1" ? 2 : 1}` });

/** A VM that runs the installer of tools/guest. It gets its input from the screen, and answers on the serial port. */
class Guest {
  questions = 0;

  constructor(ui, name) {
    Object.assign(this, { ui, name, page: ui.page, sandbox: ui.sandbox });
    this.screen = ui.page.getByRole("application", { name: `Screen of ${name}` });
    // An attempt to reconnect fails while the VM has no process.
    ui.expectedErrors.push(/WebSocket connection to .*mode=vnc.* failed/, /Failed when connecting/);
  }

  /** Creates the VM with a blank disk and the installer in its first drive, and opens its screen. */
  async create(more) {
    const { name, sandbox } = this;
    await sandbox.cli(`create image ${name} --file ${process.env.FREEHOLD_INSTALLER} --wait`);
    const spec = { memoryMiB: 256, diskMiB: 64, cdroms: [{ image: name }], power: "stopped", ...more };
    await sandbox.cli("apply -f -", JSON.stringify({ kind: "VirtualMachine", metadata: { name }, spec }));
    await this.ui.logIn(await sandbox.cli(`console ${name} --graphical`));
    await expect(this.ui.main).toContainText("Waiting for the VM to start");
    await sandbox.cli(`start vm ${name} --wait`);
  }

  async change(spec) {
    await this.sandbox.cli(`patch vm ${this.name} -p ${JSON.stringify({ spec })}`);
    await this.sandbox.cli(`wait vm/${this.name} --for=ready`);
  }

  restart = () => this.sandbox.cli(`restart vm ${this.name} --wait`);

  async says(text, timeout = 240_000) {
    await expect.poll(() => this.sandbox.cli(`logs vm ${this.name}`), { timeout }).toContain(`guest: ${text}`);
  }

  /** Types a line on the keyboard. Playwright does not press Shift by itself. */
  async type(line) {
    await expect(this.screen).toBeFocused();
    for (const key of line) {
      await this.page.keyboard.press(/[A-Z$()&_]/.test(key) ? `Shift+${key}` : key, { delay: 40 });
    }
    await this.page.keyboard.press("Enter");
  }

  /** Waits until the guest's shell expands an expression to a value. */
  async expands(expression, value) {
    const number = ++this.questions;
    await expect(async () => {
      // Ctrl+C discards an incomplete line by restarting the shell, which can lose the first keys.
      await this.page.keyboard.press("Control+c");
      await this.type(`        say ${number}=${expression}.`);
      await this.says(`${number}=${value}.`, 10_000);
    }).toPass({ timeout: 90_000 });
  }
}

test("a system is installed from an ISO through the screen", async ({ page, ui, sandbox }) => {
  const guest = new Guest(ui, "desk");
  await guest.create({ hardware: { firmware: "bios" } });
  await guest.says("booted from CD with bios; /dev/vda has the note ''");
  await guest.expands("$(label 0)", "INSTALLER");
  const note = 'Pasted: "A_b" <1|2>?';
  await ui.act("Type text", { Text: `setup '${note}'\n` });
  await guest.says("installed");

  await expect(guest.screen).toBeFocused();
  const showsText = (canvas) => {
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return new Set(new Uint32Array(data.buffer)).size > 1;
  };
  expect(await guest.screen.evaluate(showsText)).toBe(true);
  await page.keyboard.press("Control+]");
  await expect(page.getByRole("button", { name: "Type text" })).toBeFocused();
  await ui.review("vm-screen");

  await guest.change({ cdroms: [{}] });
  await guest.restart();
  await guest.says(`booted from disk with bios; /dev/vda has the note '${note}'`);
  await guest.expands("$(label 0)", "");

  await page.goto("/ui/audit?action=open-vnc-console");
  await expect(ui.main.locator("tbody tr").first()).toContainText(/admin.*desk/);
  await sandbox.cli("create user viewer --role view --password-stdin", "only looking");
  await page.goto("about:blank");
  await page.context().clearCookies();
  await ui.logIn("/ui/virtual-machines/desk", "viewer", "only looking");
  const refused = page.waitForEvent("console", (message) => /mode=vnc.*403/.test(message.text()));
  await page.evaluate(() => new WebSocket(`ws://${location.host}/api/v1/virtual-machines/desk/console?mode=vnc`));
  await refused;
});

test("a UEFI system is installed on a SATA disk, moved and restored @soak", async ({ page, ui, sandbox }) => {
  test.setTimeout(20 * 60_000);
  for (const name of ["drivers", "tools"]) {
    const file = `${sandbox.dir}/${name}.iso`;
    await sandbox.shell(`xorriso -outdev ${file} -volid ${name.toUpperCase()} -mkdir /${name}`);
    await sandbox.cli(`create image ${name} --file ${file} --wait`);
  }
  const guest = new Guest(ui, "office");
  const discs = (...images) => ({ cdroms: images.map((image) => ({ image })) });
  const labels = "$(label 0),$(label 1)";
  await guest.create({
    memoryMiB: 512,
    hardware: { firmware: "uefi", diskBus: "sata" },
    ...discs("office", "drivers"),
  });
  await guest.says("booted from CD with uefi; /dev/sda has the note ''");

  await test.step("a disc is swapped", async () => {
    await guest.expands(labels, "INSTALLER,DRIVERS");
    await guest.change(discs("office", "tools"));
    await guest.expands(labels, "INSTALLER,TOOLS");
  });

  await test.step("the screen and the discs follow a live migration", async () => {
    await guest.expands("$(touch kept)", "");
    await sandbox.cli("migrate vm office --mode live --wait");
    await guest.expands(`$(ls kept),${labels}`, "kept,INSTALLER,TOOLS");
    await guest.type("setup mine");
    await guest.says("installed");
  });

  await test.step("the pointer works in full screen", async () => {
    await ui.click("Full screen");
    await expect(page.locator(".screen:fullscreen")).toBeVisible();
    await guest.type("load_modules tablet; await_input Tablet && say clicked");
    await expect(async () => {
      await guest.screen.click();
      await guest.says("clicked", 2000);
    }).toPass({ timeout: 90_000 });
    await ui.click("Full screen");
  });

  const bootedFromDisk = "booted from disk with uefi; /dev/sda has the note 'mine'";
  await test.step("the disk boots before the installer, unless the order says otherwise", async () => {
    await ui.click("Send Ctrl+Alt+Del");
    await guest.says(bootedFromDisk);
    await guest.change({ hardware: { bootOrder: ["cdrom1", "disk"] }, ...discs("tools", "office") });
    await guest.restart();
    await guest.says("booted from CD with uefi; /dev/sda has the note 'mine'");
  });

  await test.step("a backup is restored without the ISOs", async () => {
    await page.goto("about:blank");
    await sandbox.cli("create vm-backup installed --vm office --wait");
    await sandbox.cli("delete vm office");
    await sandbox.cli("delete image office tools");
    await sandbox.cli("restore vm office --wait");
    await guest.says(bootedFromDisk);
    await page.goto("/ui/virtual-machines/office?tab=screen");
    await guest.expands(labels, ",");
  });
});
