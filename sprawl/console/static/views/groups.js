import { Empty, Loaded } from "../components/feedback.js";
import { Search } from "../components/form.js";
import { GroupState } from "../components/group-state.js";
import { Card, Header } from "../components/page.js";
import { TopicLinks } from "../components/subscription-state.js";
import { Pager, Table } from "../components/table.js";
import { get } from "../lib/api.js";
import { count } from "../lib/format.js";
import { html } from "../lib/preact.js";
import { useResource } from "../lib/resource.js";
import { link } from "../lib/router.js";

const COLUMNS = [
  ["Name", ({ name }) => html`<a href=${link("groups", name)} title=${name}>${name}</a>`, "name"],
  ["State", (one) => html`<${GroupState} group=${one} />`],
  ["Topics", (one) => html`<${TopicLinks} topics=${one.topics} />`, "clip"],
  ["Members", (one) => count(one.members_count), "number"],
  ["Lag", (one) => count(one.lag), "number"],
];

export function Groups({ query }) {
  const filter = { prefix: query.q, page_token: query.page, limit: 25 };
  const page = useResource((signal) => get("v1/consumer-groups", filter, signal), [query], 4000);
  return html`
    <${Header} title="Consumer groups"><${Search} label="Filter by prefix" value=${query.q} /><//>
    <${Card}>
      <${Loaded} resource=${page}>
        ${({ groups, next_page_token }) => html`
          <${Table} columns=${COLUMNS} rows=${groups}>
            <${Empty} title=${query.q ? "No matching groups" : "No consumer groups yet"}>
              ${query.q
                ? `No name starts with “${query.q}”.`
                : "A group appears when a Kafka consumer joins it or a client commits an offset."}
            <//>
          <//>
          <${Pager} query=${query} next=${next_page_token} />`}
      <//>
    <//>`;
}
