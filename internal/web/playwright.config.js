import { defineConfig } from "@playwright/test";

export default defineConfig({
  testDir: "e2e",
  outputDir: "../../build/console/results",
  grepInvert: process.env.SOAK === "1" ? undefined : /@soak/,
  reporter: "list",
  workers: 1,
  timeout: 300_000,
  expect: { timeout: 90_000 },
  use: {
    viewport: { width: 1360, height: 860 },
    actionTimeout: 60_000,
    reducedMotion: "reduce",
    screenshot: "only-on-failure",
    launchOptions: { executablePath: process.env.FREEHOLD_CHROMIUM },
  },
});
