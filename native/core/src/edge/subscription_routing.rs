//! Maps a subscription or consumer group request to its slot.
//!
//! The name comes from the path or, on legacy routes, the body. Requests without a name go to the
//! coordinator, which serves lists and rejects invalid requests.

use crate::envelope::COORDINATOR_SLOT;
use crate::http::query::percent_decode_path;
use crate::http::Head;
use crate::ids;
use crate::json::strip_bom;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_128;

/// Returns the slot of the subscription or group in a request, or `None` for other routes.
pub(super) fn slot_of_delivery(head: &Head<'_>, body: &[u8]) -> Option<u16> {
    let path = head.path.strip_prefix("/v1").unwrap_or(head.path).strip_prefix('/')?;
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
            next().or_else(|| named("group_id").map(Into::into)).map(|group| of_group(&group))
        }
        _ => return None,
    };
    slot.or(Some(COORDINATOR_SLOT))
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
