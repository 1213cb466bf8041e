//! Maps a subscription or consumer group request to its slot.
//!
//! The name comes from the path or, on legacy routes, the body. Requests without a name go to the
//! coordinator, which serves lists and rejects invalid requests.

use crate::envelope::COORDINATOR_SLOT;
use crate::http::Head;
use crate::http::query::percent_decode_path;
use crate::ids;
use crate::json::strip_bom;
use crate::limits::SLOTS_COUNT;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_128;

/// Returns the slot of the subscription or group in a request, or `None` for other routes.
pub(crate) fn slot_of_delivery(head: &Head<'_>, body: &[u8]) -> Option<u16> {
    let path = head.path.trim_prefix("/v1").strip_prefix('/')?;
    let mut parts = path.split('/');
    let list = parts.next()?;
    let mut next = || parts.next().and_then(|part| percent_decode_path(part).ok());
    let named = |name| string_field(body, name);
    let slot = match list {
        "subscriptions" => next().map(|call| of_subscription(call.split(':').next().unwrap_or_default())),
        "subscribe" | "unsubscribe" => {
            let id = next().or_else(|| named("id").map(Into::into));
            id.map(|id| of_subscription(&id)).or_else(|| named("group_id").map(|group| of_group(&group)))
        }
        "consumer-groups" | "offsets" => {
            if list == "offsets" {
                // Skip the topic segment.
                next();
            }
            let group = next().or_else(|| named("group_id").map(Into::into));
            group.map(|group| of_group(&group)).or_else(|| requested_slot(head))
        }
        _ => return None,
    };
    slot.or(Some(COORDINATOR_SLOT))
}

/// Returns the slot in the `leader_of` parameter, which asks for the groups of one node.
fn requested_slot(head: &Head<'_>) -> Option<u16> {
    let slot = head.query.split('&').find_map(|pair| pair.strip_prefix("leader_of=")?.parse::<u16>().ok());
    slot.filter(|slot| usize::from(*slot) < SLOTS_COUNT && head.path.starts_with("/v1"))
}

fn of_subscription(name: &str) -> u16 {
    ids::slot_of(name.as_bytes(), 0)
}

/// Returns the slot of the subscription that backs a consumer group.
fn of_group(name: &str) -> u16 {
    of_subscription(&format!("group-{:032x}", xxh3_128(name.as_bytes())))
}

/// Returns a non-empty string field of a JSON object. The last duplicate wins.
fn string_field(body: &[u8], name: &str) -> Option<String> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(strip_bom(body)).ok()?;
    serde_json::from_str(members.get(name)?.get()).ok().filter(|text: &String| !text.is_empty())
}
