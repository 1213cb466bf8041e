// @ts-check
// Previews a change, and applies it only within the effects that the user has seen.
import { request } from "./api.js";

/**
 * @import { RequestError } from "./types.js"
 * @typedef {{text: string}} Effect
 *
 * @typedef {object} Change
 * @property {string} method
 * @property {string} path
 * @property {Record<string, unknown>} [query]
 * @property {object | string} [body]
 * @property {object} [secrets] Fields of the body that a dry run omits.
 *
 * @typedef {object} Preview
 * @property {Effect[]} effects
 * @property {string} [confirmation] A node of release 0.7.0 returns none.
 * @property {boolean} [isUnchecked] Whether the effects say that they cannot be checked.
 */

const UNCHECKED = {
  text: "the node runs release 0.7.0 and cannot stop these effects from growing before you confirm",
};

/** A change was not applied, because the user has not seen its current `preview`. */
export class Unconfirmed extends Error {
  /**
   * @param {string} message
   * @param {Preview} preview
   */
  constructor(message, preview) {
    super(message);
    this.preview = preview;
  }
}

/**
 * Return the effects of a change without applying it.
 * @param {Change} change
 * @returns {Promise<Preview>}
 */
export function dryRun({ method, path, query, body }) {
  return request(method, path, { query: { ...query, dry_run: true }, body });
}

/**
 * Apply a change and return the response. Throw `Unconfirmed` if it has outgrown its preview.
 * @param {Change} change
 * @param {Preview} preview
 */
export async function applyChange(change, preview) {
  if (preview.confirmation) {
    try {
      return await send(change, preview.confirmation);
    } catch (cause) {
      const { problem, message } = /** @type {RequestError} */ (cause);
      if (problem?.code === "preview_outdated") throw new Unconfirmed(message, /** @type {Preview} */ (problem));
      // During a rolling upgrade, the leader may have changed to one that lacks the parameter.
      if (!message.startsWith("unknown parameter 'confirm'")) throw cause;
    }
  }
  if (preview.isUnchecked) return send(change);
  const { effects, confirmation } = await dryRun(change);
  if (effects.every(({ text }) => preview.effects.some((seen) => seen.text === text))) return send(change, confirmation);
  throw new Unconfirmed(
    "the change was not applied, because its effects have changed since the preview",
    confirmation ? { effects, confirmation } : { effects: [...effects, UNCHECKED], isUnchecked: true },
  );
}

/**
 * @param {Change} change
 * @param {string} [confirm]
 */
function send({ method, path, query, body, secrets }, confirm) {
  const whole = secrets ? { .../** @type {object} */ (body), ...secrets } : body;
  return request(method, path, { query: { ...query, confirm }, body: whole });
}
