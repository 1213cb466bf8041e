/** Reports warnings, and errors that no call can throw. */
import type { SprawlError } from "./errors.js";

export const REPORT_INTERVAL_MS = 10_000;
// A few failures are routine, as in a failover.
const ROUTINE_FAILURES_MAX = 5;
const WARNINGS_MAX = 1_000;

const warnings = new Set<string>();

/** Logs each distinct warning once. */
export function warnOnce(text: string): void {
  if (warnings.has(text) || warnings.size >= WARNINGS_MAX) return;
  warnings.add(text);
  console.warn(`Sprawl: ${text}`);
}

/** Calls an application's `onError`, whose own failure must not stop the client. */
export function callOnError(onError: () => unknown): void {
  (async () => onError())().catch((error: unknown) => logError("Sprawl: onError failed:", error));
}

export function logError(prefix: string, error: unknown): void {
  try {
    console.error("%s", prefix, error);
  } catch {
    console.error("%s", prefix, "(the error cannot be printed)");
  }
}

/** Returns an `onRetry` callback that reports a lasting outage at intervals. */
export function outageReporter(report: (error: SprawlError) => void) {
  let nextReportMs = 0;
  return (error: SprawlError, failures: number): void => {
    if (failures <= ROUTINE_FAILURES_MAX || performance.now() < nextReportMs) return;
    nextReportMs = performance.now() + REPORT_INTERVAL_MS;
    report(error);
  };
}
