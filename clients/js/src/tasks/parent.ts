/** Returns a child job's result to the Python task that waits for it. `sprawl/tasks/steps/children.py` has the protocol. */
import type { Client } from "../client.js";
import { describeError, SprawlError } from "../errors.js";
import type { Job } from "../job.js";
import { PermanentFailure } from "./context.js";

/** The built-in task that wakes a parent once all of its children have ended. */
export const RESUME_TASK = "sprawl.resume";

/** Sends a result, or the signal of `RESUME_TASK`, if the job has a parent. */
export async function notifyParent(client: Client, job: Job, kind: "result" | "resume", value?: unknown): Promise<void> {
  const header = job.headers["sprawl-parent"] ?? "";
  const [, subscription, parent, token, position] = /^([\w.-]+) ([\w-]+) ([0-9a-f]{32}) (\d{1,5})$/.exec(header) ?? [];
  if (parent === undefined) return;
  const name = `sprawl.${kind}.${token}`;
  try {
    await client.signal(parent, name, value, { subscription, id: kind === "resume" ? name : `${name}.${position}` });
  } catch (error) {
    if (error instanceof SprawlError) {
      // The parent may have been cancelled or purged.
      if (error.code === "job_finished" || [404, 410].includes(error.status)) return;
      if (error.status !== 413) throw error;
    }
    const failure = new PermanentFailure(`cannot return the result to the parent job: ${describeError(error).message}`);
    throw Object.assign(failure, { name: "StepError" });
  }
}
