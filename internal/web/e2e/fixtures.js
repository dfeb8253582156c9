import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import os from "node:os";
import path from "node:path";
import readline from "node:readline";
import { promisify } from "node:util";
import { test as base, expect } from "@playwright/test";
import axe from "axe-core";

export { expect };

/** A "freehold dev" process. */
class Sandbox {
  dir = fs.mkdtempSync(path.join(os.tmpdir(), "console-"));
  binary = path.join(process.env.FREEHOLD_BIN, "freehold");
  env = { ...process.env, XDG_CONFIG_HOME: this.dir };

  constructor(flags) {
    this.flags = flags.split(" ");
  }

  /** Starts the sandbox, at its previous address if it has one, and reads the login that it prints. */
  async start() {
    const listen = this.url ? new URL(this.url).host : "127.0.0.1:0";
    const log = path.join(this.dir, "server.log");
    this.process = spawn(
      this.binary,
      ["dev", "--data", path.join(this.dir, "data"), "--listen", listen, ...this.flags],
      {
        env: this.env,
        stdio: ["ignore", "pipe", fs.openSync(log, "a")],
      },
    );
    this.exited = once(this.process, "exit");
    for await (const line of readline.createInterface(this.process.stdout)) {
      const login = line.match(/^Console: (\S+) +user: admin +password: (\S+)$/);
      if (login) {
        this.url = login[1];
        this.password = login[2];
        return;
      }
    }
    throw new Error(`the sandbox exited:\n${fs.readFileSync(log)}`);
  }

  async stop(signal) {
    this.process.kill(signal);
    await this.exited;
  }

  /** Runs the CLI with space-separated arguments, and returns its output. */
  async cli(args, input) {
    const run = promisify(execFile)(this.binary, args.split(" "), { env: this.env });
    run.child.stdin.on("error", () => {}).end(input);
    return (await run).stdout.trim();
  }

  /** Runs a shell command that can call the CLI. */
  shell = (command) =>
    promisify(execFile)("sh", ["-c", command], {
      env: { ...this.env, PATH: `${process.env.FREEHOLD_BIN}:${process.env.PATH}` },
    });

  /** Returns the process IDs of the hosts' daemons. */
  hostDaemons() {
    const tasks = `/proc/${this.process.pid}/task`;
    const read = (file) => (fs.existsSync(file) ? fs.readFileSync(file, "utf8") : "");
    const children = fs.readdirSync(tasks).flatMap((task) => read(`${tasks}/${task}/children`).split(" "));
    return children.filter((pid) => pid && read(`/proc/${pid}/comm`) === "metald\n").map(Number);
  }
}

/** Helpers for the page of a test. */
class Console {
  /** Matches the browser errors that a test provokes. Any other one fails it, except for a refused dry run or stale write. */
  expectedErrors = [/status of 40[049].*dryRun=true/];

  constructor(page, sandbox) {
    Object.assign(this, { page, sandbox, main: page.getByRole("main"), dialog: page.getByRole("dialog") });
  }

  async logIn(url = "/", user = "admin", password = this.sandbox.password) {
    await this.page.goto(url);
    await this.fill({ User: user, Password: password });
    await this.click("Log in");
    await expect(this.page.getByRole("search")).toBeVisible();
  }

  /** Fills in fields by their labels. */
  async fill(values) {
    for (const [label, value] of Object.entries(values)) {
      const field = this.page
        .getByLabel(label, { exact: true })
        .and(this.page.locator("input, select, textarea, [contenteditable]"));
      if (await field.evaluate((element) => element.tagName === "SELECT")) await this.choose(field, value);
      else if (await field.evaluate((element) => element.isContentEditable)) await this.replaceText(field, value);
      else await field.fill(value);
    }
  }

  /** Selects an option. If the select has the choice "Other", it types a value that is not listed. */
  async choose(select, value) {
    const listed = await select.evaluate((element) => [...element.options].map((option) => option.value));
    if (listed.includes(value) || !listed.includes("(other)")) return select.selectOption(value);
    await select.selectOption("(other)");
    await select.locator("+ input").fill(value);
  }

  async replaceText(editor, text) {
    await editor.press("ControlOrMeta+a");
    await editor.evaluate((element, text) => {
      const clipboardData = new DataTransfer();
      clipboardData.setData("text/plain", text);
      element.dispatchEvent(new ClipboardEvent("paste", { clipboardData, bubbles: true, cancelable: true }));
    }, text);
  }

  async click(name) {
    // The queries of a page can still be running when its object is deleted.
    if (name === "Delete") {
      this.expectedErrors.push(new RegExp(`status of 404.*/${new URL(this.page.url()).pathname.split("/").pop()}\\b`));
    }
    const scope = (await this.dialog.count()) ? this.dialog : this.page;
    await scope.getByRole("button", { name, exact: true }).click();
  }

  /** Opens the dialog of an action, fills it in and submits it. */
  async act(name, values) {
    await this.open(name, values);
    // Check that the CLI knows the flags of the equivalent command.
    for (const command of await this.equivalents()) await this.sandbox.shell(`${command} --help`);
    await this.click(name);
  }

  /** Runs the equivalent command of an action instead of submitting it. */
  async actInShell(name, values) {
    await this.open(name, values);
    const [command] = await this.equivalents();
    await this.click("Cancel");
    await this.sandbox.shell(command);
  }

  equivalents = () => this.dialog.locator(".equivalent pre", { hasText: /^freehold / }).allTextContents();

  /** Opens the dialog of an action, and fills it in. */
  async open(name, values = {}) {
    await expect(this.dialog).toHaveCount(0);
    const button = this.main.getByRole("button", { name, exact: true, includeHidden: true }).first();
    await button.waitFor({ state: "attached" });
    if (!(await button.isVisible())) await this.main.getByLabel("More actions").click();
    await button.click();
    await expect(this.dialog).toBeVisible();
    await this.fill(values);
  }

  tab = (name) =>
    this.page.getByRole("navigation", { name: "Sections" }).getByRole("link", { name, exact: true }).click();

  card = (title) => this.main.locator(".card", { has: this.page.getByRole("heading", { name: title, exact: true }) });

  expectStatus = (text) => expect(this.page.locator(".page-header .badge")).toHaveText(text);

  /** Checks the accessibility and phone layout of the page. With SCREENSHOTS=1, it also saves screenshots. */
  async review(name) {
    const { page } = this;
    await expect(page.getByRole("heading", { level: 1 })).toBeAttached();
    await expect(page.locator(".loading, .editor:empty")).toHaveCount(0);
    await page.evaluate(axe.source);
    const desktop = page.viewportSize();
    for (const [variant, colorScheme, viewport] of [
      ["light", "light", desktop],
      ["phone", "dark", { width: 390, height: 800 }],
    ]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize(viewport);
      // axe is slow, so only the soak tier runs it on the second variant.
      if (variant === "light" || process.env.SOAK === "1") {
        expect.soft(await this.seriousViolations(), `${name}, ${variant}`).toEqual([]);
      }
      // A terminal adapts to a new size only after the browser has reported it.
      const overflow = () => page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
      await expect.poll(overflow, `horizontal overflow of ${name}, ${variant}`).toBeLessThanOrEqual(0);
      if (process.env.SCREENSHOTS === "1") {
        await page.screenshot({ path: `../../build/console/${name}.${variant}.png`, fullPage: true, caret: "initial" });
      }
    }
    await page.emulateMedia({ colorScheme: "light" });
    await page.setViewportSize(desktop);
  }

  /** Returns the serious findings of axe, which must be loaded. */
  async seriousViolations() {
    const options = { resultTypes: ["violations"], preload: false };
    const { violations } = await this.page.evaluate((options) => window.axe.run(options), options);
    const serious = violations.filter((v) => ["serious", "critical"].includes(v.impact));
    return serious.flatMap((v) => v.nodes.map((node) => `${v.id}: ${node.html}`));
  }

  /** Reviews the pages at these URLs. */
  async tour(prefix, urls) {
    for (const url of urls) {
      await this.page.goto(url);
      await this.review(`${prefix}-${url.replace("/ui", "").replace(/\W+/g, "-").slice(1) || "overview"}`);
    }
  }
}

/** Reports whether a request is a write that the server refuses if the object has changed since it was read. */
function isConditionalWrite(request) {
  if (!["PUT", "PATCH"].includes(request.method())) return false;
  return "if-match" in request.headers() || Boolean(request.postData()?.includes('"resourceVersion"'));
}

export const test = base.extend({
  flags: ["", { option: true, scope: "worker" }],
  sandbox: [
    async ({ flags }, use) => {
      const sandbox = new Sandbox(flags);
      await sandbox.start();
      await use(sandbox);
      await sandbox.stop("SIGTERM");
      fs.rmSync(sandbox.dir, { recursive: true, force: true, maxRetries: 5 });
    },
    { scope: "worker", timeout: 120_000 },
  ],
  baseURL: ({ sandbox }, use) => use(sandbox.url),
  ui: async ({ page, sandbox }, use) => {
    const ui = new Console(page, sandbox);
    const errors = [];
    // A controller can update any object just before the console does, which then repeats its request.
    const conditionalWrites = new Set();
    const isStaleWrite = (error) => conditionalWrites.has(error.match(/status of (?:409|412) .* (\S+)$/)?.[1]);
    page.on("console", (message) => {
      if (message.type() === "error") errors.push(`${message.text()} ${message.location().url}`);
    });
    page.on("pageerror", (error) => errors.push(error.stack));
    page.on("request", (request) => {
      const url = request.url();
      if (isConditionalWrite(request)) conditionalWrites.add(url);
      if (!url.includes(sandbox.url) && !url.startsWith("data:")) errors.push(`requested ${url}`);
    });
    page.on("dialog", (dialog) => {
      if (dialog.type() !== "beforeunload") errors.push(`opened ${dialog.type()}`);
      return dialog.accept();
    });
    await use(ui);
    const isExpected = (error) => isStaleWrite(error) || ui.expectedErrors.some((pattern) => pattern.test(error));
    expect(errors.filter((error) => !isExpected(error))).toEqual([]);
  },
});
