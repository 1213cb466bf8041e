import { DialogButton } from "../components/dialog.js";
import { Field } from "../components/form.js";
import { Position, offsetOf, positionOf } from "../components/position.js";
import { subscriptionPath } from "../lib/api.js";
import { html } from "../lib/preact.js";

function targetOf(values) {
  if (values.start !== "offset") return { from: positionOf(values) };
  const { topic, partition, offset } = values;
  return { offsets: [{ topic: topic.trim(), partition: Number(partition), offset: BigInt(offsetOf(offset)) }] };
}

export function Seek({ subscription: { name, config }, onDone }) {
  return html`
    <${DialogButton} label="Seek" title="Seek subscription" confirmName=${name} onDone=${onDone}
      changes=${(values) => [{ method: "POST", path: `${subscriptionPath(name)}:seek`, body: targetOf(values) }]}>
      <p>Earlier messages are skipped, later ones are delivered again, and leases are cancelled.</p>
      <${Position} label="Move to" from="earliest" choices=${{ latest: "End (skip the backlog)" }}>
        <${Field} label="Topic" name="topic" required
          defaultValue=${config.topics.find((topic) => !/[*>]/.test(topic))} />
        <${Field} label="Partition" name="partition" type="number" min="0" defaultValue="0" required />
      <//>
    <//>`;
}
