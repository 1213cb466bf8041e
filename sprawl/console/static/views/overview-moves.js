// @ts-check
// The latest leader moves of load balancing, with their reasons.
import { Loaded } from "../components/feedback.js";
import { Card } from "../components/page.js";
import { Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { ago, count, sentence } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";

/**
 * @typedef {object} Move
 * @property {string} time
 * @property {string} from
 * @property {string} to
 * @property {number[]} slots
 * @property {string} cause
 * @property {string} reason
 * @property {string} status
 */

const ROWS_MAX = 10;
const REFRESH_MS = 15_000;

/** @type {[string, (move: Move) => unknown, string?][]} */
const COLUMNS = [
  ["When", (move) => ago(move.time)],
  ["From", (move) => move.from],
  ["To", (move) => move.to],
  ["Slots", (move) => count(move.slots.length), "number"],
  ["Status", (move) => sentence(move.status)],
  ["Cause", (move) => sentence(move.cause)],
  ["Reason", (move) => move.reason],
];

/** @param {AbortSignal} signal */
const loadMoves = (signal) => get("v1/cluster/moves", {}, signal);

/** @param {{moves: Move[]}} history */
const movesTable = ({ moves }) => html`
  <${Table} columns=${COLUMNS} rows=${moves.slice(0, ROWS_MAX)}>
    <p class="empty">Load balancing has not moved any leaders.</p>
  <//>`;

export function LeaderMoves() {
  return html`
    <${Card} title="Leader moves" note="Newest first">
      <${Loaded} resource=${useResource(loadMoves, [], REFRESH_MS)}>${movesTable}<//>
    <//>`;
}
