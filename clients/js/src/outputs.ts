/** The rules for the results that acks carry. A node rejects a whole request for one invalid result. */
import type { Reply } from "./message.js";

/** An encoded result, and an upper bound for its bytes. */
export interface Output {
  value: Reply;
  size: number;
}

/** The results of one ack or term. The last one may exceed this. */
export const REQUEST_OUTPUT_BYTES_MAX = 128 * 1024;
/** A larger result, or one behind this many acks, is not left for a pull, whose body is limited too. */
export const PULL_OUTPUT_BYTES_MAX = 1_024;
export const PULL_OUTPUTS_MAX = 1_000;

const DEPTH_MAX = 100;

/** Returns why a node might reject a result in an ack, if it might. */
export function findOutputProblem(value: unknown, depth = 0): string | undefined {
  if (typeof value === "string") return value.isWellFormed() ? undefined : "it has a lone surrogate";
  if (typeof value !== "object" || !value) return undefined;
  if (depth >= DEPTH_MAX) return `it has more than ${DEPTH_MAX} levels of nesting`;
  for (const [name, member] of Object.entries(value)) {
    const problem = findOutputProblem(name) ?? findOutputProblem(member, depth + 1);
    if (problem) return problem;
  }
  return undefined;
}

export function toOutput(value: Reply): Output {
  return { value, size: new TextEncoder().encode(JSON.stringify(value)).length };
}
