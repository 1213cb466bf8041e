import { EmptyList } from "../components/empty-list.js";
import { Search } from "../components/form.js";
import { GroupState } from "../components/group-state.js";
import { Card, Header } from "../components/page.js";
import { SortedTable } from "../components/sorted-table.js";
import { TopicLinks } from "../components/subscription-state.js";
import { formatThroughput } from "../lib/activity.js";
import { count, duration } from "../lib/format.js";
import { loadGroups } from "../lib/lists.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link } from "../lib/router.js";

export const GROUP_COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("groups", name)} title=${name}>${name}</a>`, "name", "name"],
  ["State", (one) => html`<${GroupState} group=${one} />`, "", "state"],
  ["Topics", (one) => html`<${TopicLinks} topics=${one.topics} />`, "clip"],
  ["Members", (one) => count(one.members_count), "number", "members_count"],
  ["Lag", (one) => count(one.lag), "number", "lag"],
  ["Time lag", (one) => duration(one.lag_s), "number", "lag_s"],
  ["Incoming msg/s", (one) => formatThroughput(one.rate), "number", "rate"],
];

export function Groups({ query }) {
  const page = useResource((signal) => loadGroups(query, signal), [query], 4000);
  return html`
    <${Header} title="Consumer groups"><${Search} label="Filter by prefix" value=${query.q} /><//>
    <${Card}>
      <${SortedTable} columns=${GROUP_COLUMNS} resource=${page} query=${query}>
        <${EmptyList} noun=${query.q ? "groups" : "consumer groups"} isFiltered=${Boolean(query.q)}>
          ${query.q
            ? `No name starts with “${query.q}”.`
            : "A group appears when a Kafka consumer joins it or a client commits an offset."}
        <//>
      <//>
    <//>`;
}
