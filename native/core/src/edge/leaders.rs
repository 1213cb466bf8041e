//! Whose the messages of a publish are: the leaders of the partitions that they belong to.
//!
//! In: whole publishes, pieces of streams of lines. Out: the one slot that such a request is about, or its messages, each with
//! the slot of its own. Invariants: what is wrong with a request is found where it is served; nothing is stored or created here.
//! Design: `docs/design/forwarding.md`.

use super::admission::Address;
use super::publish::{is_media_type, Asked, BATCH, MESSAGES_JSON, NDJSON};
use super::{Edge, Exchange};
use crate::batch::Header;
use crate::http::{Head, Known};
use crate::ids;
use crate::json::publish::{self, AliasPublish};
use crate::json::trim_line;
use crate::log::dedup::Producer;
use crate::log::{NewRecord, Options};
use crate::problem::Problem;
use crate::slots::NO_LEADER;

/// How the messages of a request are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Members of a JSON document.
    Json,
    /// Lines of JSON.
    Lines,
    /// Binary batches, each of which counts as one.
    Batches,
}

/// A message, or a binary batch, as it was sent.
#[derive(Debug)]
pub(super) struct Item<'a> {
    pub bytes: &'a [u8],
    /// The slot of its partition; `None` when any will do.
    pub slot: Option<u16>,
    /// Why it is refused, whoever looks at it.
    pub fault: Option<Problem>,
}

/// Who serves a publish.
#[derive(Debug)]
pub(super) enum Whose<'a> {
    /// This node, as far as anybody can say: it is refused.
    Anybody,
    /// The leader of this slot.
    Slot(u16),
    /// Several leaders.
    Several(Form, Vec<Item<'a>>),
}

/// The slot of partition 0 of a topic, if it can be one.
pub(super) fn slot_of_name(topic: &str) -> Option<u16> {
    ids::valid_topic(topic.as_bytes()).ok().map(|()| ids::slot_of(topic.as_bytes(), 0))
}

impl Edge {
    /// Whose a publish of any form but the original's is. The leader of partition 0 knows best about a topic that is not known
    /// here, or not with that partition.
    pub(super) fn whose<'a>(
        &mut self,
        sticky: u64,
        head: &Head<'_>,
        topic: &str,
        body: &'a [u8],
    ) -> Whose<'a> {
        let Some(index) = self.log.topic(topic.as_bytes()) else {
            return slot_of_name(topic).map_or(Whose::Anybody, Whose::Slot);
        };
        let parts = self.log.topics().get(index).parts.as_slice();
        let slot_of = |part: u32| self.log.part(part).slot;
        let leader = |slot: u16| self.log.slots().leader(slot);
        let first = slot_of(parts[0]);
        if parts[1..].iter().all(|part| leader(slot_of(*part)) == leader(first)) {
            return Whose::Slot(first);
        }
        let (now_ns, address) = (0, Address::default());
        let exchange = Exchange { head, now_ns, address, sticky, number: 0, is_alias: false };
        let Ok(asked) = Asked::parse(&exchange, self.log.levels()) else { return Whose::Anybody };
        let options = asked.options;
        if let Some(number) = options.partition {
            return Whose::Slot(parts.get(number as usize).map_or(first, |part| slot_of(*part)));
        }
        let content_type = head.get(Known::ContentType);
        let is = |wanted| is_media_type(content_type, wanted);
        let form = if is(BATCH) {
            Form::Batches
        } else if is(MESSAGES_JSON) {
            Form::Json
        } else if is(NDJSON) {
            Form::Lines
        } else {
            let (key, idempotency_key) = (head.get(Known::SprawlKey), head.get(Known::IdempotencyKey));
            let record = NewRecord { key, idempotency_key, ..NewRecord::default() };
            let bound = self.bound_slot(index, &record, &options);
            return Whose::Slot(bound.unwrap_or_else(|| self.free_slot(index, sticky)));
        };
        let Ok(items) = self.items(Some(index), form, body, &options) else { return Whose::Anybody };
        let mut bound = items.iter().filter_map(|item| item.slot);
        let Some(first) = bound.next() else {
            return if items.is_empty() {
                Whose::Anybody
            } else {
                Whose::Slot(self.free_slot(index, sticky))
            };
        };
        if asked.is_atomic || bound.all(|slot| leader(slot) == leader(first)) {
            return Whose::Slot(first);
        }
        if let Some(vacant) =
            items.iter().filter_map(|item| item.slot).find(|slot| leader(*slot) == NO_LEADER)
        {
            return Whose::Slot(vacant);
        }
        let refused = match form {
            Form::Json => asked.check_items(head),
            Form::Lines => asked.check_lines(head),
            Form::Batches => asked.check_batches(head, items.len()),
        };
        let are_sound = form != Form::Batches || self.are_sound(&items);
        if !are_sound || refused.and_then(|()| Self::check_origin(head)).is_err() {
            return Whose::Anybody;
        }
        Whose::Several(form, items)
    }

    /// Whether all batches of a publish can be stored as far as they tell: none is, where one of them cannot.
    fn are_sound(&mut self, batches: &[Item<'_>]) -> bool {
        let mut inflated = 0;
        batches.iter().all(|item| matches!(self.verify_next(item.bytes, &mut inflated), Ok(Some(_))))
    }

    /// Whose a publish on the original's route is.
    pub(super) fn whose_alias(&mut self, sticky: u64, alias: &AliasPublish<'_>) -> Option<u16> {
        let Some(index) = self.log.topic(alias.topic.as_bytes()) else { return slot_of_name(&alias.topic) };
        let record = NewRecord {
            key: alias.key.as_ref().map(|key| key.as_bytes()),
            idempotency_key: alias.id.as_ref().map(|id| id.as_bytes()),
            ..NewRecord::default()
        };
        let bound = self.bound_slot(index, &record, &Options::default());
        Some(bound.unwrap_or_else(|| self.free_slot(index, sticky)))
    }

    /// Whether a partition of a topic has no leader at the moment.
    pub(super) fn lacks_leader(&self, topic: Option<u32>) -> bool {
        let parts = topic.map_or(&[][..], |topic| self.log.topics().get(topic).parts.as_slice());
        parts.iter().any(|part| self.log.slots().leader(self.log.part(*part).slot) == NO_LEADER)
    }

    fn bound_slot(&self, topic: u32, record: &NewRecord<'_>, options: &Options) -> Option<u16> {
        let part = self.log.bound_part(topic, record, options).ok().flatten()?;
        Some(self.log.part(part).slot)
    }

    /// The slot for messages that belong to no partition.
    pub(super) fn free_slot(&self, topic: u32, sticky: u64) -> u16 {
        self.log.part(self.log.free_part(topic, sticky)).slot
    }

    /// The messages of a body, each with the slot of its partition; a topic that is not known here has the first alone.
    ///
    /// # Errors
    /// What refuses the whole body.
    pub(super) fn items<'a>(
        &self,
        topic: Option<u32>,
        form: Form,
        body: &'a [u8],
        options: &Options,
    ) -> Result<Vec<Item<'a>>, Problem> {
        let slot_of = |key: Option<&str>, idempotency_key: Option<&str>, options: &Options| {
            let (key, idempotency_key) = (key.map(str::as_bytes), idempotency_key.map(str::as_bytes));
            let record = NewRecord { key, idempotency_key, ..NewRecord::default() };
            self.bound_slot(topic?, &record, options)
        };
        let item = |bytes: &'a [u8], parsed: Result<publish::Item<'_>, Problem>| match parsed {
            Ok(item) => {
                let slot = slot_of(item.key.as_deref(), item.idempotency_key.as_deref(), options);
                Item { bytes, slot, fault: None }
            }
            Err(problem) => Item { bytes, slot: None, fault: Some(problem) },
        };
        match form {
            Form::Json => {
                let texts = publish::message_texts(body)?.into_iter().enumerate();
                Ok(texts.map(|(at, text)| item(text.as_bytes(), publish::parse_message(at, text))).collect())
            }
            Form::Lines => {
                let lines = body.split(|byte| *byte == b'\n').map(trim_line);
                let lines = lines.filter(|line| !line.is_empty());
                Ok(lines.map(|line| item(line, publish::parse_item(line, true))).collect())
            }
            Form::Batches => {
                let (mut items, mut rest) = (Vec::new(), body);
                while let Some(header) = Header::parse(rest)? {
                    let Some((bytes, behind)) = rest.split_at_checked(header.length) else { break };
                    let producer = (header.producer_id >= 0).then_some(Producer {
                        id: header.producer_id,
                        epoch: header.producer_epoch,
                        sequence: header.base_sequence,
                    });
                    let slot = slot_of(None, None, &Options { producer, ..*options });
                    items.push(Item { bytes, slot, fault: None });
                    rest = behind;
                }
                if rest.is_empty() {
                    return Ok(items);
                }
                Err(Problem::new(crate::problem::Code::InvalidBatch, "the last batch is incomplete"))
            }
        }
    }
}
