// @ts-check
// The dialog that previews a reset of a consumer group's offsets, and then applies that preview.
import { Dialog, closeDialog, useConfirmation } from "../components/dialog.js";
import { Effects } from "../components/effects.js";
import { Failure } from "../components/feedback.js";
import { Field, submit } from "../components/form.js";
import { Position, positionOf } from "../components/position.js";
import { Table } from "../components/table.js";
import { Unconfirmed, applyChange, dryRun } from "../lib/changes.js";
import { NONE, count } from "../lib/format.js";
import { html, useRef, useState } from "../lib/preact.js";
import { useAction } from "../lib/resource.js";

/**
 * @import { Preview } from "../lib/changes.js"
 * @import { Column } from "../lib/sorting.js"
 * @import { RequestError } from "../lib/types.js"
 * @typedef {{topic: string, partition: number, previous_offset: number | bigint | null, offset: number | bigint}} Change
 * @typedef {Preview & {offsets: Change[]}} Plan
 * @typedef {{start: string, topic: string, partition: string}} Values
 * @typedef {{path: string, topics: string[], onDone: () => void}} Props
 */

/** @param {Change} change */
function describeEffect({ previous_offset: previous, offset }) {
  if (previous === null) return NONE;
  const distance = BigInt(offset) - BigInt(previous);
  if (distance === 0n) return "None";
  return distance > 0n ? `Skips ${count(distance)}` : `Replays ${count(-distance)}`;
}

/** @type {Column<Change>[]} */
const COLUMNS = [
  ["Partition", (one) => `${one.topic}-${one.partition}`, "name"],
  ["Current", (one) => count(one.previous_offset), "number"],
  ["New", (one) => count(one.offset), "number"],
  ["Effect", describeEffect],
];

/** @param {Props} props */
function ResetForm({ path, topics, onDone }) {
  const resetTo = (/** @type {object} */ body) => ({ method: "POST", path: `${path}/offsets:reset`, body });
  const plan = (/** @type {object} */ body) => /** @type {Promise<Plan>} */ (dryRun(resetTo(body)));
  /** @type {[Plan | null, (plan: Plan | null) => void]} */
  const [preview, setPreview] = useState(null);
  /** @type {{run: (values: Values) => void, busy?: boolean, error?: RequestError}} */
  const { run, busy, error } = useAction(async (/** @type {Values} */ values) => {
    if (preview) {
      const offsets = preview.offsets.map(({ topic, partition, offset }) => ({ topic, partition, offset }));
      try {
        await applyChange(resetTo({ offsets }), preview);
      } catch (cause) {
        // The group's current offsets in the table have changed too.
        if (cause instanceof Unconfirmed) setPreview({ ...await plan({ offsets }), confirmation: undefined, ...cause.preview });
        throw cause;
      }
      onDone();
      return;
    }
    setPreview(await plan({
      to: positionOf(values),
      ...(values.topic && { topic: values.topic }),
      ...(values.partition && { partitions: [Number(values.partition)] }),
    }));
  });
  const form = useRef();
  const confirmation = useConfirmation(form, preview);
  const discard = () => setPreview(null);
  return html`
    <form ref=${form} class="stack" onSubmit=${submit(run)} onInput=${discard} onChange=${discard} ...${confirmation}>
      <p>Stop the group's consumers first. They resume from the new offsets.</p>
      <div class="stack" inert=${busy}>
        <${Position} label="Move to" from="earliest" choices=${{ latest: "End (skip the lag)" }} />
        <${Field} as="select" label="Topic" name="topic">
          <option value="">All topics</option>
          ${topics.map((topic) => html`<option>${topic}</option>`)}
        <//>
        <${Field} label="Partition" name="partition" type="number" min="0" placeholder="All" />
      </div>
      ${preview && html`
        <div class="card preview"><${Table} columns=${COLUMNS} rows=${preview.offsets} /></div>
        <${Effects} effects=${preview.effects} />`}
      <${Failure} error=${error} />
      <div class="actions" tabindex="-1">
        <button type="button" onClick=${closeDialog}>Cancel</button>
        <button class="primary ${preview ? "danger" : ""}" disabled=${busy}>${preview ? "Reset" : "Preview"}</button>
      </div>
    </form>`;
}

/** @param {Props} props */
export function ResetOffsets({ path, topics, onDone }) {
  const [isOpen, setOpen] = useState(false);
  function finish() {
    setOpen(false);
    onDone();
  }
  return html`
    <button onClick=${() => setOpen(true)}>Reset offsets</button>
    ${isOpen && html`
      <${Dialog} title="Reset offsets" onClose=${() => setOpen(false)}>
        <${ResetForm} path=${path} topics=${topics} onDone=${finish} />
      <//>`}`;
}
