//! A subscription over all partitions that its topics match.
//!
//! In: the log, pages that the disk gave, what consumers say of records, the time. Out: messages with ack ids, and the states
//! that a later life goes on from. Invariants: a record is given only while the progress of its partition has it as ready; a
//! partition in which something may be given stands in a line, so that no call goes through all of them.

mod growth;
mod isolation;

pub use growth::KeyReport;

use super::ack_id::{AckId, AckKeys, Refused};
use super::line::Line;
use super::progress::{Cause, Offer, Policy, Progress, Stale, Totals, SEEKS_MAX};
pub use super::scope::Place;
use super::scope::{Known, Scope};
use crate::batch::{self, RecordRef};
use crate::credit::Allowance;
use crate::cursor;
use crate::disk::{has_slot, SlotBits};
use crate::edge::divergence;
use crate::edge::encode::{self, Form, Origin};
use crate::edge::encoded::Encoded;
use crate::edge::page::{Page, Want};
use crate::edge::reader::Filter;
use crate::edge::time::Clock;
use crate::envelope::{ENVELOPE_LEN, HOME_SLOT};
use crate::ids::topic_id_text;
use crate::limits::{PULL_PARTITIONS_MAX, READ_LOOK_BYTES_MAX};
use crate::log::lifetimes::{expiry_ns, given_ttl_s};
use crate::log::replica::Written;
use crate::log::topics::name_hash;
use crate::log::{seconds, Batch, Log, Start, LOST_TAIL_OFFSETS};
use crate::problem::{Code, Problem};
use crate::trie::pattern_matches;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

const MS_NS: i64 = 1_000_000;
/// Partitions below which nobody looks whether their topics are gone.
const SOURCES_MIN: usize = 64;
/// Changes of the log that are looked through before other nodes are asked for all that they serve.
const NEWS_MAX: usize = 1_024;

/// One partition of a subscription.
struct Source {
    part: u32,
    topic: u32,
    topic_id: u64,
    number: u16,
    slot: u16,
    progress: Progress,
    /// Records that consumers have.
    in_flight: u64,
    /// When it is to be looked at for leases and waits that are over.
    due_ns: i64,
    /// Whether it waits for a colder tier.
    is_cold: bool,
    unwritten: Unwritten,
    /// Whether the log has a state of it.
    is_written: bool,
    /// Whether it may have a record of its leases.
    has_leases: bool,
    /// The floor that the log knows, where retention is held.
    held: u64,
}

impl Source {
    /// From its first record on.
    fn new((topic_id, number): Place, Known { part, topic, slot }: Known) -> Self {
        Self {
            part,
            topic,
            topic_id,
            number,
            slot,
            progress: Progress::new(0),
            in_flight: 0,
            due_ns: i64::MAX,
            is_cold: false,
            unwritten: Unwritten::Nothing,
            is_written: false,
            has_leases: false,
            held: 0,
        }
    }
}

/// Where a partition goes on: the next offset, and the append time from which on where that is not found yet, else 0.
pub type Position = (Place, u64, i64);

/// Floors that the log is yet to be told, by topic id and partition. A crash goes back to what was synced: retention may not
/// have taken more than that.
#[derive(Default)]
struct Holding {
    /// Those that were written down.
    written: BTreeMap<(u64, u16), u64>,
    /// Those that count once the log keeps what was written until then, whatever crashes.
    unsynced: BTreeMap<(u64, u16), u64>,
    end: Written,
}

/// What a consumer has.
#[derive(Default)]
struct Share {
    records: u64,
    /// Their bytes as they were written.
    bytes: u64,
    /// Topic ids and partitions from which it was given something since it last had nothing.
    places: BTreeSet<(u64, u16)>,
}

/// What a source knows that its written state does not say.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Unwritten {
    Nothing,
    /// Records were given: lost, it costs attempts.
    Given,
    /// Somebody was told `ok`, or is about to be.
    Settled,
}

/// By topic id, partition and reason: where records lay that this subscription cannot have any more, from the first to behind the
/// last.
type Gaps = BTreeMap<(u64, u16, &'static str), (u64, u64)>;

/// What a record says of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// How far the subscription came.
    Progress,
    /// When the leases end that this names.
    Leases,
}

/// What is to be written of a partition, with its topic id and number; `None`: it is to be forgotten.
pub type Unsaved = (Kept, u64, u16, Option<Vec<u8>>);

/// What forgets all of a partition.
fn forgetting((topic_id, number): (u64, u16)) -> [Unsaved; 2] {
    [Kept::Progress, Kept::Leases].map(|kept| (kept, topic_id, number, None))
}

/// What a consumer asks for.
#[derive(Clone, Copy, Debug)]
pub struct Ask {
    /// Messages at most.
    pub messages_max: u64,
    /// Bytes of answer at most, overshot by one message.
    pub bytes_max: usize,
    /// How long each record is the consumer's, ns.
    pub lease_ns: i64,
    /// `Json`, `Ndjson`, `Sse` or `WsJson`.
    pub form: Form,
    /// Who asks.
    pub consumer: u32,
}

/// What a pull gave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Given {
    /// Messages written.
    pub messages: u64,
    /// A bound stopped it: there may be more to give.
    pub more: bool,
}

/// What a consumer says of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is done.
    Ack,
    /// Give it again after this many ns, or when the policy says.
    Nack(Option<i64>),
    /// Give it again after this many ns; this attempt does not count.
    Defer(i64),
    /// It is the consumer's for this many ns more, from now.
    Extend(i64),
    /// Give it up.
    Term,
}

/// Why a verdict has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ineffective {
    /// The attempt is over.
    Stale,
    /// Nobody gave this id.
    Forged,
    /// It is of another subscription.
    Foreign,
    /// Another node serves its partition, or may.
    Elsewhere,
}

/// A record that is to be stored elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dead {
    /// Id of its topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Its offset.
    pub offset: u64,
    /// How often it was given.
    pub attempts: u16,
    /// Why it is dead.
    pub cause: Cause,
}

/// What became of records since a subscription was made or taken up. All only grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Records given, each time.
    pub given: u64,
    /// Of these, those that are in flight no more, whatever became of them.
    pub released: u64,
    /// Records acknowledged, by their consumer or for it.
    pub acked: u64,
    /// Records given back.
    pub nacked: u64,
    /// Leases that ended before their consumer said anything.
    pub expired: u64,
    /// Those that no consumer settled.
    pub totals: Totals,
    /// How often a pull stopped at the bound of a partition that had more.
    pub blocked: u64,
}

/// How a subscription stands in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// Index of the topic.
    pub topic: u32,
    /// Partition number.
    pub partition: u16,
    /// Everything below is settled.
    pub floor: u64,
    /// Offset after the last record that readers see.
    pub end: u64,
    /// Records from the floor on, settled or not.
    pub behind: u64,
    /// Records that are not settled.
    pub backlog: u64,
    /// Whether those that wait for their key are all among them: after a start, once somebody pulled.
    pub is_counted: bool,
    /// Records that consumers have.
    pub in_flight: u64,
    /// Records to be given again, now or later.
    pub waiting: u64,
    /// Records that wait for their key.
    pub held: u64,
    /// Records to be stored elsewhere.
    pub dead: u64,
    /// Bytes of the backlog, if all records were of one size.
    pub bytes: u64,
    /// When the oldest record from the floor on was appended, ns since the Unix epoch; 0: there is none.
    pub oldest_ns: i64,
    /// Whether it was appended then, and not later: a colder tier has it.
    pub is_dated: bool,
    /// When that record's time is over, by its lifetime or by the topic's retention; 0: no time bounds it.
    pub until_ns: i64,
}

/// Durable interest in topics.
pub struct Subscription {
    /// Ack ids carry the sum of it and of how often their partition began anew.
    id: u64,
    patterns: Vec<String>,
    /// Name of the topic that has its dead letters: no pattern matches it, or they would go round for ever.
    dead_letter: String,
    policy: Policy,
    filter: Filter,
    sources: Vec<Source>,
    by_place: HashMap<(u64, u16), u32>,
    /// How far it came in partitions that are not known here yet: their topics' records lie in other slots, which another node leads.
    early: HashMap<(u64, u16), Progress>,
    /// Up to where it has seen which partitions show more.
    seen: u64,
    /// Partitions in which there may be something to give.
    news: Line,
    /// Partitions that go on with what a colder tier has, and what that is.
    cold: VecDeque<(u32, Want)>,
    /// When a partition is to be looked at for leases and waits that are over.
    due: BinaryHeap<Reverse<(i64, u32)>>,
    /// Partitions that may have dead records.
    dead: Line,
    /// Partitions whose written state is older than what was given, and than what was settled.
    given: Line,
    settled: Line,
    /// Partitions that were left when those of forgotten topics last went.
    known: usize,
    /// What is to be written of those that went, with their slots.
    forgotten: Vec<(u16, Unsaved)>,
    /// Where each partition is served by its own leader.
    scope: Option<Box<Scope>>,
    /// Whether retention goes by what it writes down, though it does not tell the log itself.
    is_followed: bool,
    page: Option<Arc<Page>>,
    want: Option<Want>,
    counts: Counts,
    /// What became of records before this one was made or taken up.
    before: Totals,
    /// Until somebody was told.
    gaps: Gaps,
    in_flight: HashMap<u32, Share>,
    /// Whose leases ended when this was last looked at, in partitions that were full.
    stalled: Vec<u32>,
    /// Where retention waits for it.
    holding: Option<Holding>,
    /// Whether something may be given that could not be when somebody last asked for this.
    has_freed: bool,
    fences: growth::Fences,
    isolation: isolation::Isolation,
}

impl Subscription {
    /// A subscription without partitions yet; `patterns` are names or patterns of topics, of which only a name may mean the topic
    /// `dead_letter`.
    #[must_use]
    pub fn new(id: u64, patterns: Vec<String>, dead_letter: String, policy: Policy, filter: Filter) -> Self {
        Self {
            id,
            patterns,
            dead_letter,
            policy,
            filter,
            sources: Vec::new(),
            by_place: HashMap::new(),
            early: HashMap::new(),
            seen: 0,
            news: Line::default(),
            cold: VecDeque::new(),
            due: BinaryHeap::new(),
            dead: Line::default(),
            given: Line::default(),
            settled: Line::default(),
            known: 0,
            forgotten: Vec::new(),
            scope: None,
            is_followed: false,
            page: None,
            want: None,
            counts: Counts::default(),
            before: Totals::default(),
            gaps: Gaps::new(),
            in_flight: HashMap::new(),
            stalled: Vec::new(),
            holding: None,
            has_freed: false,
            fences: growth::Fences::default(),
            isolation: isolation::Isolation::default(),
        }
    }

    /// The same where each partition is served by its own leader: this one has none until [`Subscription::serve`].
    #[must_use]
    pub fn in_parts(self) -> Self {
        debug_assert!(self.sources.is_empty(), "it has taken no topic in");
        Self { scope: Some(Box::default()), ..self }
    }

    /// Serves the partitions of these slots from now on, and no others; what consumers had of others counts no more.
    ///
    /// Those that are new here go on from `states`, of which the last one of a partition counts, or from their first record.
    pub fn serve(&mut self, log: &Log, slots: Arc<SlotBits>, states: Vec<(Place, Progress)>) {
        let Self { sources, scope, in_flight, counts, .. } = self;
        let scope = scope.as_mut().expect("it is served in parts");
        let before = sources.len();
        sources.retain_mut(|source| {
            let stays = has_slot(&slots, source.slot);
            if !stays {
                source.progress.give_up(u64::MAX);
                counts.released += count_out(in_flight, &mut source.progress);
                let Source { part, topic, slot, .. } = *source;
                scope.leave((source.topic_id, source.number), Known { part, topic, slot });
            }
            stays
        });
        let known = sources.len();
        sources.extend(scope.serve(slots).into_iter().map(|(place, known)| Source::new(place, known)));
        if known < before || known < sources.len() {
            self.want = None;
            self.number_anew();
        }
        for (place, progress) in states {
            match self.by_place.get(&place) {
                Some(&at) if at as usize >= known => self.go_on_at(log, at, progress),
                None if log.known_part(place.0, place.1).is_none() => {
                    drop(self.early.insert(place, progress));
                }
                _ => {}
            }
        }
    }

    /// Whether it serves a partition.
    #[must_use]
    pub fn serves(&self, place: Place) -> bool {
        self.by_place.contains_key(&place)
    }

    /// The slots of the partitions that it serves.
    #[must_use]
    pub fn slots(&self) -> BTreeSet<u16> {
        self.sources.iter().map(|source| source.slot).collect()
    }

    /// The slots of those that other nodes serve.
    pub fn slots_elsewhere(&self) -> impl Iterator<Item = u16> + '_ {
        self.scope.iter().flat_map(|scope| scope.slots().iter().copied())
    }

    /// Those of them that show more, or came to lie elsewhere, since the last call.
    pub fn take_news_elsewhere(&mut self, log: &mut Log) -> BTreeSet<u16> {
        self.take_news(log);
        self.scope.as_mut().map(|scope| scope.take_news()).unwrap_or_default()
    }

    /// The slot in which another node serves the partition of an ack id; `None` where that is not known.
    #[must_use]
    pub fn slot_elsewhere(&self, keys: &AckKeys, ack_id: &[u8]) -> Option<u16> {
        let id = keys.open(ack_id).ok()?;
        Some(self.scope.as_ref()?.get((id.topic_id, id.partition))?.slot)
    }

    /// What each consumer has: messages, and the bytes they took.
    pub fn shares(&self) -> impl Iterator<Item = (u32, u64, u64)> + '_ {
        self.in_flight.iter().map(|(consumer, share)| (*consumer, share.records, share.bytes))
    }

    /// Where the partitions go on that were moved and not written down since, with their slots.
    pub fn sought(&self) -> impl Iterator<Item = (u16, Position)> + '_ {
        let moved = self.sources.iter().filter(|source| source.unwritten == Unwritten::Settled);
        moved.map(|source| {
            let Source { topic_id, number, slot, progress, .. } = source;
            (*slot, ((*topic_id, *number), progress.next(), progress.since_ns))
        })
    }

    /// Goes on where [`Subscription::sought`] of another node says, in those of the partitions that it serves.
    pub fn go_to(&mut self, positions: &[Position]) {
        for &(place, next, since_ns) in positions {
            if let Some(&at) = self.by_place.get(&place) {
                let source = &mut self.sources[at as usize];
                source.progress.seek(next, since_ns);
                source.unwritten = Unwritten::Settled;
            }
        }
        self.line_up();
    }

    /// From now on retention takes nothing that is not settled here. Until the log was told how far that is, it takes nothing of
    /// these partitions.
    pub fn hold(&mut self, log: &mut Log) {
        if self.scope.is_some() {
            // Its records lie in many slots: who follows what is committed of them holds for it.
            self.is_followed = true;
            return;
        }
        log.count_holder(true);
        let mut holding = Holding::default();
        for source in &mut self.sources {
            source.held = 0;
            log.hold(source.topic_id, source.number, None, Some(0));
            holding.written.insert((source.topic_id, source.number), source.progress.kept_from());
        }
        let before = self.holding.replace(holding);
        debug_assert!(before.is_none(), "it holds retention already");
    }

    /// Retention waits for this subscription no more.
    pub fn let_go(&mut self, log: &mut Log) {
        if self.holding.take().is_some() {
            for source in &self.sources {
                log.hold(source.topic_id, source.number, Some(source.held), None);
            }
            log.count_holder(false);
        }
    }

    /// Whether retention waits for it.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.holding.is_some()
    }

    /// Tells the log how far all is settled, where that was written down and is synced, of so many partitions a call; `true` when
    /// there is more to tell later. Its records lie in `slot`.
    pub fn raise_held(&mut self, log: &mut Log, slot: u16) -> bool {
        let Some(holding) = &mut self.holding else { return false };
        for _ in 0..PULL_PARTITIONS_MAX {
            if holding.unsynced.is_empty() {
                if holding.written.is_empty() {
                    return false;
                }
                std::mem::swap(&mut holding.written, &mut holding.unsynced);
                holding.end = log.written(slot);
            }
            if !log.is_lasting(holding.end) {
                return true;
            }
            let (place, floor) = holding.unsynced.pop_first().expect("it has one");
            let Some(&at) = self.by_place.get(&place) else { continue };
            let source = &mut self.sources[at as usize];
            // It may have gone back since.
            let floor = floor.min(source.progress.kept_from());
            log.hold(source.topic_id, source.number, Some(source.held), Some(floor));
            source.held = floor;
        }
        true
    }

    /// Takes up how far another node came with it in a partition, which is committed: retention goes on up to there.
    pub fn follow(&mut self, log: &mut Log, topic_id: u64, partition: u16, progress: Progress) {
        debug_assert!(self.holding.is_some(), "nobody else needs to know");
        let Some(&at) = self.by_place.get(&(topic_id, partition)) else {
            if log.known_part(topic_id, partition).is_none() {
                self.early.insert((topic_id, partition), progress);
            }
            return;
        };
        let source = &mut self.sources[at as usize];
        let floor = progress.kept_from();
        log.hold(topic_id, partition, Some(source.held), Some(floor));
        (source.progress, source.held) = (progress, floor);
    }

    /// All of its progress is to be written, also what the log has: who follows did not keep it.
    pub fn write_anew(&mut self) {
        for (at, source) in (0..).zip(&mut self.sources) {
            source.unwritten = Unwritten::Settled;
            self.settled.push(at);
        }
    }

    /// Whether an offset is above what the log here shows of a partition, since another node leads that.
    #[must_use]
    pub fn is_ahead(&self, log: &Log, topic_id: u64, partition: u16, offset: u64) -> bool {
        let source = self.by_place.get(&(topic_id, partition)).map(|at| &self.sources[*at as usize]);
        source.is_some_and(|source| {
            !log.is_deleted(source.topic, topic_id) && offset >= log.part(source.part).visible
        })
    }

    /// Names and patterns of its topics.
    #[must_use]
    pub fn patterns(&self) -> &[String] {
        &self.patterns
    }

    /// Messages that a consumer has, and the bytes they took.
    #[must_use]
    pub fn in_flight(&self, consumer: u32) -> (u64, u64) {
        self.in_flight.get(&consumer).map_or((0, 0), |share| (share.records, share.bytes))
    }

    /// Messages and bytes that a consumer may be given, who is to have no more than these unsettled.
    #[must_use]
    pub fn credit(&self, consumer: u32, messages_max: u64, bytes_max: u64) -> (i64, i64) {
        let mut allowance = Allowance::of(messages_max, bytes_max);
        let (messages, bytes) = self.in_flight(consumer);
        allowance.spend(messages, bytes);
        allowance.left()
    }

    /// Settles all that a consumer has.
    pub fn ack_all(&mut self, consumer: u32) {
        let Some(share) = self.in_flight.get_mut(&consumer) else { return };
        for place in std::mem::take(&mut share.places) {
            let Some(&at) = self.by_place.get(&place) else { continue };
            let count = self.sources[at as usize].progress.ack_all(consumer) as u64;
            if count > 0 {
                self.counts.acked += count;
                self.changed(at, Unwritten::Settled);
            }
        }
    }

    /// Something became of records of a partition: there may be others to give, to store elsewhere or to write down.
    fn changed(&mut self, at: u32, unwritten: Unwritten) {
        self.news.push(at);
        self.note(at, unwritten);
    }

    /// Counts records of a partition that no consumer settled.
    fn tally(&mut self, at: u32, more: Totals) {
        self.sources[at as usize].progress.totals += more;
        self.counts.totals += more;
    }

    /// Puts a partition into all lines but that of those with news.
    fn note(&mut self, at: u32, unwritten: Unwritten) {
        let source = &mut self.sources[at as usize];
        // What was only passed over is written down, too, where retention waits for it.
        let is_behind =
            (self.holding.is_some() || self.is_followed) && source.held != source.progress.kept_from();
        let unwritten = if is_behind { unwritten.max(Unwritten::Given) } else { unwritten };
        let released = count_out(&mut self.in_flight, &mut source.progress);
        source.in_flight -= released;
        self.counts.released += released;
        if source.progress.due_ns() < source.due_ns {
            source.due_ns = source.progress.due_ns();
            self.due.push(Reverse((source.due_ns, at)));
        }
        if source.progress.fenced_count() > 0 {
            self.fences.add(source.topic_id);
        }
        if source.progress.has_dead() {
            self.dead.push(at);
        }
        if unwritten > source.unwritten {
            source.unwritten = unwritten;
            let line = if unwritten == Unwritten::Settled { &mut self.settled } else { &mut self.given };
            line.push(at);
        }
    }

    /// Fills all lines anew: partitions have other numbers, or went elsewhere.
    fn line_up(&mut self) {
        self.fences.invalidate();
        self.forget_ended_trial();
        self.cold.clear();
        self.due.clear();
        for line in [&mut self.news, &mut self.dead, &mut self.given, &mut self.settled] {
            line.clear();
        }
        for at in 0..self.sources.len() {
            let source = &mut self.sources[at];
            (source.due_ns, source.is_cold) = (i64::MAX, false);
            let unwritten = std::mem::replace(&mut source.unwritten, Unwritten::Nothing);
            self.changed(at as u32, unwritten);
        }
    }

    /// Takes all topics in that match, from their first record on; those that are deleted may be brought back.
    pub fn adopt_all(&mut self, log: &Log) {
        if has_pattern(&self.patterns) {
            let count = u32::try_from(log.topics().len()).expect("topics_max is below 2^32");
            for topic in 0..count {
                self.take_in(log, topic);
            }
            return;
        }
        // A start does this for each subscription, so it does not go through all topics for a name.
        let find = |name: &String| log.topics().find(name.as_bytes(), name_hash(name.as_bytes()));
        let named: Vec<u32> = self.patterns.iter().filter_map(find).collect();
        for &topic in named.iter().chain(log.hidden()).chain(log.topics().restored()) {
            self.take_in(log, topic);
        }
    }

    /// Goes on from `start` in all its partitions; what is open is settled, and ack ids from before are stale.
    ///
    /// # Errors
    /// `offset_out_of_range` for an offset above the end of a partition; nothing was changed.
    pub fn seek(&mut self, log: &mut Log, start: Start) -> Result<(), Problem> {
        for source in &self.sources {
            if let Start::Offset(offset) = start {
                if !log.is_deleted(source.topic, source.topic_id) {
                    check_end(log, source, offset)?;
                }
            }
        }
        for source in &mut self.sources {
            let next = log.resolve(source.part, start);
            // A topic that is deleted may end before an offset that the others have.
            let is_deleted = log.is_deleted(source.topic, source.topic_id);
            let next = if is_deleted { next.min(log.resolve(source.part, Start::Latest)) } else { next };
            let since_ns = if let Start::Time(ns) = start { log.time_on_disk(source.part, ns) } else { 0 };
            let next = if since_ns == 0 { next } else { log.part(source.part).low };
            source.progress.seek(next, since_ns);
            source.unwritten = Unwritten::Settled;
            if self.holding.is_some() {
                hold_back(log, source);
            }
        }
        self.line_up();
        Ok(())
    }

    /// Goes on where a read was, in the partitions that its cursor names. In others all stays as it is.
    ///
    /// # Errors
    /// `invalid_cursor` for one of another topic, `cursor_diverged`, `offset_out_of_range`; nothing was changed.
    pub fn resume(&mut self, log: &mut Log, entries: &[cursor::Entry]) -> Result<(), Problem> {
        divergence::check_in_memory(log, entries)?;
        let mut places = Vec::with_capacity(entries.len());
        for entry in entries {
            let is_there =
                log.topics().find_id(entry.topic_id).is_some_and(|at| !log.is_deleted(at, entry.topic_id));
            match self.by_place.get(&(entry.topic_id, entry.partition)) {
                Some(&at) if is_there => places.push((at, entry.next)),
                // A pattern outlives its topics.
                _ if !is_there && has_pattern(&self.patterns) => {}
                _ => {
                    let (id, number) = (topic_id_text(entry.topic_id), entry.partition);
                    let id = String::from_utf8_lossy(&id);
                    let detail = format!("the cursor is of topic id {id}, partition {number}, which the subscription does not have");
                    return Err(Problem::new(Code::InvalidCursor, detail));
                }
            }
        }
        self.go_on(log, &places)
    }

    /// Goes on from offsets in some partitions, by topic and number. In others all stays as it is.
    ///
    /// # Errors
    /// `invalid_member` for a partition that it does not have, `offset_out_of_range`; nothing was changed.
    pub fn seek_in(&mut self, log: &mut Log, offsets: &[(String, u16, u64)]) -> Result<(), Problem> {
        let place = |(topic, number, offset): &(String, u16, u64)| {
            self.find(log, topic, *number).map(|at| (at, *offset)).ok_or_else(|| {
                let detail = format!("the subscription does not have partition {number} of topic {topic}");
                Problem::new(Code::InvalidMember, detail)
            })
        };
        let places = offsets.iter().map(place).collect::<Result<Vec<_>, _>>()?;
        self.go_on(log, &places)
    }

    /// Where it goes on after a start, if it has that partition: everything below is settled.
    #[must_use]
    pub fn cursor(&self, log: &Log, topic: &str, number: u16) -> Option<u64> {
        self.find(log, topic, number).map(|at| floor(log, &self.sources[at as usize]))
    }

    /// Whether it has a partition, wherever that is served.
    #[must_use]
    pub fn reads(&self, log: &Log, topic: &str, number: u16) -> bool {
        let is_elsewhere = |place| self.scope.as_ref().is_some_and(|scope| scope.get(place).is_some());
        place_of(log, topic, number).is_some_and(|place| self.serves(place) || is_elsewhere(place))
    }

    fn find(&self, log: &Log, topic: &str, number: u16) -> Option<u32> {
        self.by_place.get(&place_of(log, topic, number)?).copied()
    }

    fn go_on(&mut self, log: &mut Log, places: &[(u32, u64)]) -> Result<(), Problem> {
        for &(at, offset) in places {
            check_end(log, &self.sources[at as usize], offset)?;
        }
        for &(at, offset) in places {
            let source = &mut self.sources[at as usize];
            source.progress.seek(offset, 0);
            source.unwritten = Unwritten::Settled;
            if self.holding.is_some() {
                hold_back(log, source);
            }
        }
        self.line_up();
        Ok(())
    }

    /// Takes the partitions of a topic in that are not here yet, from their first record on; gives their handles.
    pub fn adopt(&mut self, log: &mut Log, topic: u32) -> Vec<u32> {
        let known = self.take_in(log, topic);
        if self.holding.is_some() {
            for source in &self.sources[known..] {
                log.hold(source.topic_id, source.number, None, Some(source.held));
            }
        }
        let entry = log.topics().get(topic);
        let is_elsewhere = |part: &&u32| {
            self.scope.as_ref().is_some_and(|scope| scope.get((entry.id, log.part(**part).number)).is_some())
        };
        let elsewhere = entry.parts.as_slice().iter().filter(is_elsewhere).copied();
        self.sources[known..].iter().map(|source| source.part).chain(elsewhere).collect()
    }

    /// Takes the partitions of a topic in; how many there were before.
    fn take_in(&mut self, log: &Log, topic: u32) -> usize {
        let entry = log.topics().get(topic);
        // A topic that an undelete renamed keeps its subscriptions, so that they can finish their backlog.
        let names = [&*entry.name, crate::ids::original_name(&entry.name)];
        let is_own = names.contains(&self.dead_letter.as_bytes());
        let matches = |pattern: &String| {
            let pattern = pattern.as_bytes();
            names.contains(&pattern) || !is_own && names.iter().any(|name| pattern_matches(pattern, name))
        };
        if !self.patterns.iter().any(matches) {
            return self.sources.len();
        }
        if self.all_count() >= 2 * self.known.max(SOURCES_MIN) {
            self.forget(log);
        }
        let known = self.sources.len();
        for &part in entry.parts.as_slice() {
            let (place, slot) = ((entry.id, log.part(part).number), log.part(part).slot);
            if self.by_place.contains_key(&place) {
                continue;
            }
            let early = self.early.remove(&place);
            if let Some(scope) = self.scope.as_mut().filter(|scope| !scope.serves(slot)) {
                scope.leave(place, Known { part, topic, slot });
                continue;
            }
            let at = u32::try_from(self.sources.len()).expect("fewer than 2^32 partitions");
            self.by_place.insert(place, at);
            self.news.push(at);
            self.sources.push(Source::new(place, Known { part, topic, slot }));
            if let Some(progress) = early {
                self.sources[at as usize].held = progress.kept_from();
                self.go_on_at(log, at, progress);
            }
        }
        known
    }

    /// Its partitions, wherever they are served.
    fn all_count(&self) -> usize {
        self.sources.len() + self.scope.as_ref().map_or(0, |scope| scope.len())
    }

    /// Lets go of the partitions of topics that are gone for good. Done whenever their number has doubled, so that topics may
    /// come and go for ever.
    fn forget(&mut self, log: &Log) {
        let Self { sources, forgotten, in_flight, counts, .. } = self;
        sources.retain_mut(|source| {
            let is_known = log.topics().find_id(source.topic_id).is_some();
            if !is_known {
                source.progress.give_up(u64::MAX);
                counts.released += count_out(in_flight, &mut source.progress);
                if source.is_written {
                    forgotten.extend(
                        forgetting((source.topic_id, source.number)).map(|state| (source.slot, state)),
                    );
                }
            }
            is_known
        });
        if let Some(scope) = &mut self.scope {
            scope.retain(|(topic_id, _), _| log.topics().find_id(topic_id).is_some());
        }
        self.known = self.all_count();
        self.number_anew();
    }

    /// Partitions have come or gone.
    fn number_anew(&mut self) {
        let places = (0..).zip(&self.sources);
        self.by_place = places.map(|(at, source)| ((source.topic_id, source.number), at)).collect();
        self.line_up();
    }

    /// Takes the state up that an earlier life left of a partition, or keeps it until that is known here; nothing for one that is
    /// known and not the subscription's.
    pub fn restore(&mut self, log: &Log, topic_id: u64, partition: u16, progress: Progress) {
        debug_assert!(self.holding.is_none(), "retention may have gone by another state");
        if let Some(&at) = self.by_place.get(&(topic_id, partition)) {
            self.go_on_at(log, at, progress);
        } else if log.known_part(topic_id, partition).is_none() {
            self.early.insert((topic_id, partition), progress);
        }
    }

    fn go_on_at(&mut self, log: &Log, at: u32, progress: Progress) {
        let part = log.part(self.sources[at as usize].part);
        // A start may skip offsets that the next one does not, when the topic lasts by then, nor another node. Of what others lead
        // this one may know less than there is.
        let is_known = log.check_leads(part.slot).is_ok();
        let progress = if is_known { progress.up_to(part.end) } else { progress };
        self.before += progress.totals;
        let source = &mut self.sources[at as usize];
        source.has_leases = progress.inherited_counts().1 > 0;
        (source.progress, source.is_written) = (progress, true);
        self.changed(at, Unwritten::Nothing);
    }

    /// Whether it knows of progress in partitions that are not known here yet.
    #[must_use]
    pub fn has_early(&self) -> bool {
        !self.early.is_empty()
    }

    /// Forgets that: those topics are gone for good.
    pub fn forget_early(&mut self) {
        let early = std::mem::take(&mut self.early);
        // Of one in parts only who gave them knows where their records lie.
        if self.scope.is_none() {
            self.forgotten.extend(early.into_keys().flat_map(forgetting).map(|state| (HOME_SLOT, state)));
        }
    }

    /// Handles of its partitions, for whoever waits for new records.
    pub fn handles(&self) -> impl Iterator<Item = u32> + '_ {
        let elsewhere = self.scope.iter().flat_map(|scope| scope.handles());
        self.sources.iter().map(|source| source.part).chain(elsewhere)
    }

    /// What the last pull needs from disk to go on.
    #[must_use]
    pub fn want(&self) -> Option<Want> {
        self.want
    }

    /// Takes the page that was read for [`Subscription::want`].
    pub fn feed(&mut self, log: &Log, page: Arc<Page>) {
        self.want = None;
        let Some(&at) = self.by_place.get(&page.place()) else { return };
        let source = &mut self.sources[at as usize];
        let (next, since_ns) = (source.progress.next(), source.progress.since_ns);
        // One that was wanted before a seek does not say where that time begins.
        let is_since = since_ns != 0 && page.since_ns() == since_ns;
        if is_since && page.covers(source.topic_id, source.number, next) {
            let in_memory = page.first_record() >= log.part(source.part).memory_low();
            let first = log.first_since(source.part, since_ns);
            source.progress.pass(if in_memory { first } else { page.first_record() });
            source.progress.since_ns = 0;
        }
        if std::mem::take(&mut source.is_cold) {
            // It is the first, unless the first one changed while this was read.
            let place = self.cold.iter().position(|(waiting, _)| *waiting == at);
            self.cold.remove(place.expect("who waits for a colder tier stands in its line"));
        }
        self.news.push_first(at);
        self.page = Some(page);
    }

    /// Whether it keeps a page that was read.
    #[must_use]
    pub fn has_page(&self) -> bool {
        self.page.is_some()
    }

    /// Lets go of the page that was read; the next pull asks for it again.
    pub fn rest(&mut self) {
        self.page = None;
    }

    /// Lines up the partitions that show more than when this was last called.
    fn take_news(&mut self, log: &mut Log) {
        let unsealed: Vec<u32> = log.unsealed().collect();
        for part in unsealed {
            if self.at(log, part).is_some() {
                log.settle(part);
            }
        }
        match log.shown().since(self.seen) {
            // To ask another node in vain costs more than to look through many.
            Some(parts)
                if parts.len()
                    < self.all_count().max(self.slots_elsewhere().next().map_or(0, |_| NEWS_MAX)) =>
            {
                for part in parts {
                    if let Some(at) = self.at(log, part) {
                        self.news.push(at);
                    } else if let Some(scope) = &mut self.scope {
                        let part = log.part(part);
                        scope.tell((log.topics().get(part.topic).id, part.number));
                    }
                }
            }
            _ if self.seen == log.shown().end() => {}
            _ => {
                (0..self.sources.len() as u32).for_each(|at| self.news.push(at));
                self.scope.iter_mut().for_each(|scope| scope.tell_all());
            }
        }
        self.seen = log.shown().end();
    }

    /// Where a partition of the log stands here.
    fn at(&self, log: &Log, part: u32) -> Option<u32> {
        let part = log.part(part);
        self.by_place.get(&(log.topics().get(part.topic).id, part.number)).copied()
    }

    /// Gives what is ready, then what is new, until a bound of `ask` is reached.
    #[allow(clippy::too_many_arguments)] // what it reads from, and what it writes with
    pub fn pull(
        &mut self,
        log: &mut Log,
        clock: &mut Clock,
        encoded: &mut Encoded,
        keys: &AckKeys,
        ask: &Ask,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Given {
        let mut given = Given::default();
        let start = out.len();
        self.take_news(log);
        self.expire(now_ns);
        self.warm_up(log);
        let mut looked = 0;
        self.release_suspect(log);
        if !self.fences.is_empty() && self.fences.is_check_due(now_ns) {
            self.release_fenced(log, now_ns);
        }
        let mut visits = 0;
        while self.news.len() > 0 || self.release_withheld(log, now_ns) {
            if visits == PULL_PARTITIONS_MAX {
                given.more = true;
                break;
            }
            visits += 1;
            let Some(at) = self.news.pop() else { break };
            let source = &mut self.sources[at as usize];
            if log.is_deleted(source.topic, source.topic_id) {
                // Brought back, it shows its records again.
                self.cancel_trial_in(at);
                continue;
            }
            let (floor, low) = (source.progress.floor(), log.part(source.part).low);
            if floor < low {
                let jumped = log.jumped_offsets(source.part, source.progress.next(), low);
                let passed = source.progress.give_up(low);
                if passed > 0 {
                    let lost = passed.saturating_sub(jumped);
                    widen(&mut self.gaps, (source.topic_id, source.number, "retention"), floor, low);
                    self.tally(at, Totals { lost, ..Totals::default() });
                    self.note(at, Unwritten::Given);
                }
            }
            let source = &mut self.sources[at as usize];
            let has_news = source.progress.next() < log.part(source.part).visible;
            let is_behind = source.progress.again().is_some();
            let has_fenced = source.progress.fenced_count() > 0;
            if !has_news && !is_behind && !has_fenced && source.progress.first_ready(0).is_none() {
                continue;
            }
            let place = (source.topic_id, source.number);
            let mut visit = Visit {
                subscription: self.id,
                policy: &self.policy,
                filter: &self.filter,
                page: self.page.as_ref(),
                show_topic: self.patterns.len() > 1 || has_pattern(&self.patterns),
                fence_from_ns: self.fences.start_ns(log, source.topic, source.topic_id),
                sequence: self.counts.given,
                source,
                log,
                clock,
                encoded,
                keys,
                ask,
                now_ns,
                until_ns: now_ns.saturating_add(ask.lease_ns),
                start,
                looked,
                lost: 0,
                dropped: 0,
                gaps: &mut self.gaps,
                unwritten: Unwritten::Nothing,
                want: None,
                given,
                out,
            };
            let before = visit.out.len();
            let is_done = visit.run();
            let added = visit.given.messages - given.messages;
            if added > 0 {
                let share = self.in_flight.entry(ask.consumer).or_default();
                share.records += added;
                share.bytes += (visit.out.len() - before) as u64;
                share.places.insert(place);
            }
            let (want, unwritten) = (visit.want, visit.unwritten);
            let totals = Totals { dead: 0, lost: visit.lost, dropped: visit.dropped };
            (given, looked) = (visit.given, visit.looked);
            self.tally(at, totals);
            let source = &self.sources[at as usize];
            let has_more = source.progress.next() < log.part(source.part).visible;
            self.counts.blocked += u64::from(has_more && !source.progress.has_room(&self.policy));
            self.counts.given += added;
            self.sources[at as usize].in_flight += added;
            self.note(at, unwritten);
            let source = &mut self.sources[at as usize];
            if let Some(want) = want.filter(|_| !source.is_cold) {
                source.is_cold = true;
                self.cold.push_back((at, want));
            }
            if !is_done {
                // The next pull begins with the next partition, so that a busy one does not starve the others.
                self.news.push(at);
                given.more = true;
                break;
            }
        }
        // What was read is given before something else is.
        let has_page = self.drop_page() && given.messages > 0;
        self.want = self.cold.front().filter(|_| !has_page).map(|(_, want)| *want);
        given
    }

    /// Makes records ready that were waiting for other partitions. Returns `true` if there were any.
    fn release_withheld(&mut self, log: &mut Log, now_ns: i64) -> bool {
        self.release_suspect(log) || !self.fences.is_empty() && self.release_fenced(log, now_ns)
    }

    /// Looks again at the first partition that waits for a colder tier when what it wanted is gone.
    fn warm_up(&mut self, log: &Log) {
        while let Some(&(at, want)) = self.cold.front() {
            let source = &mut self.sources[at as usize];
            if !log.is_deleted(source.topic, source.topic_id) && want.offset >= log.part(source.part).low {
                return;
            }
            source.is_cold = false;
            self.cold.pop_front();
            self.news.push(at);
        }
    }

    /// Lets the page go once nothing in it is left to give; whether something in it is to be given now.
    fn drop_page(&mut self) -> bool {
        let Some(page) = &self.page else { return false };
        let (topic_id, partition) = page.place();
        let has = |offset| page.covers(topic_id, partition, offset);
        let (mut is_due, mut is_wanted) = (false, false);
        if let Some(&at) = self.by_place.get(&(topic_id, partition)) {
            let progress = &self.sources[at as usize].progress;
            let due = [Some(progress.next()), progress.first_ready(0), progress.again()];
            is_due = due.into_iter().flatten().any(has);
            // What waits for its key is given as soon as that is free: it is not read once more for each message.
            is_wanted = is_due || progress.next_of_keys().any(has);
        }
        if !is_wanted {
            self.page = None;
        }
        is_due
    }

    /// Does what a consumer says of the record of an ack id.
    ///
    /// # Errors
    /// Why it has no effect; nothing was changed.
    pub fn judge(
        &mut self,
        keys: &AckKeys,
        ack_id: &[u8],
        verdict: Verdict,
        now_ns: i64,
    ) -> Result<(), Ineffective> {
        let id = keys.open(ack_id).map_err(|refused| match refused {
            Refused::Forged => Ineffective::Forged,
            Refused::Stale => Ineffective::Stale,
        })?;
        let seeks = id.subscription.wrapping_sub(self.id);
        if seeks > u64::from(SEEKS_MAX) {
            return Err(Ineffective::Foreign);
        }
        let unknown = if self.scope.is_some() { Ineffective::Elsewhere } else { Ineffective::Stale };
        let &at = self.by_place.get(&(id.topic_id, id.partition)).ok_or(unknown)?;
        let progress = &mut self.sources[at as usize].progress;
        if seeks != progress.seeks() {
            return Err(Ineffective::Stale);
        }
        let was_full = progress.is_full(&self.policy);
        // A lease that is over may not have been ended yet.
        if progress.due_ns() <= now_ns {
            self.has_freed |= self.expire(now_ns);
        }
        self.has_freed |= self.has_suspects() || !self.fences.is_empty();
        let progress = &mut self.sources[at as usize].progress;
        let AckId { offset, attempt, .. } = id;
        let done = match verdict {
            Verdict::Ack => {
                let until_ns = (id.until_ms as i64).saturating_mul(MS_NS);
                progress.ack(offset, attempt, until_ns, now_ns)
            }
            Verdict::Nack(delay_ns) => progress.nack(&self.policy, offset, attempt, delay_ns, now_ns),
            Verdict::Defer(delay_ns) => progress.defer(&self.policy, offset, attempt, delay_ns, now_ns),
            Verdict::Extend(lease_ns) => progress.extend(offset, attempt, now_ns.saturating_add(lease_ns)),
            Verdict::Term => progress.terminate(offset, attempt),
        };
        self.has_freed |= was_full || progress.first_ready(0).is_some() || progress.again().is_some();
        let unwritten = match (done, verdict) {
            (Err(Stale), _) => Unwritten::Nothing,
            (Ok(()), Verdict::Extend(_)) => Unwritten::Given,
            (Ok(()), _) => Unwritten::Settled,
        };
        match verdict {
            _ if done.is_err() => {}
            Verdict::Ack => self.counts.acked += 1,
            Verdict::Nack(_) => self.counts.nacked += 1,
            Verdict::Defer(_) | Verdict::Extend(_) | Verdict::Term => {}
        }
        self.changed(at, unwritten);
        done.map_err(|Stale| Ineffective::Stale)
    }

    /// Whether what consumers said since the last call lets others be given something.
    pub fn take_freed(&mut self) -> bool {
        std::mem::take(&mut self.has_freed)
    }

    /// Ends leases and waits that are over; `true` when something is ready that was not.
    pub fn expire(&mut self, now_ns: i64) -> bool {
        let mut is_ready = false;
        let mut timeouts = Vec::new();
        self.stalled.clear();
        while let Some(&Reverse((due_ns, at))) = self.due.peek().filter(|due| due.0 .0 <= now_ns) {
            self.due.pop();
            let source = &mut self.sources[at as usize];
            if source.due_ns != due_ns {
                // Something in it was due earlier, and this was looked at then.
                continue;
            }
            source.due_ns = i64::MAX;
            let is_full = source.progress.is_full(&self.policy);
            let over = source.progress.expire(&self.policy, now_ns);
            if is_full {
                self.stalled.extend(source.progress.released());
            }
            self.counts.expired += over as u64;
            timeouts.extend(source.progress.take_timeouts().into_iter().map(|timeout| (at, timeout)));
            is_ready |= source.progress.first_ready(0).is_some();
            self.changed(at, if over > 0 { Unwritten::Given } else { Unwritten::Nothing });
        }
        if !timeouts.is_empty() {
            self.collect_suspects(timeouts);
            is_ready |= self.has_suspects();
        }
        is_ready
    }

    /// Returns when the last lease ends; 0 if there is none. This visits every partition.
    #[must_use]
    pub fn leased_until_ns(&self) -> i64 {
        self.sources.iter().map(|source| source.progress.leased_until_ns()).max().unwrap_or(0)
    }

    /// Takes who had leases that [`Subscription::expire`] ended last in partitions that were full, once for each.
    pub fn take_stalled(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.stalled)
    }

    /// The earliest time at which [`Subscription::expire`] may have something to do; [`i64::MAX`]: never.
    #[must_use]
    pub fn due_ns(&self) -> i64 {
        self.due.peek().map_or(i64::MAX, |due| due.0 .0)
    }

    /// At most `count_max` records that are to be stored elsewhere.
    pub fn dead(&mut self, count_max: usize) -> Vec<Dead> {
        let mut found = Vec::new();
        for _ in 0..self.dead.len() {
            let known = found.len();
            if known == count_max {
                break;
            }
            let Some(at) = self.dead.pop() else { break };
            let source = &self.sources[at as usize];
            let dead = source.progress.dead().take(count_max - known);
            found.extend(dead.map(|(offset, attempts, cause)| Dead {
                topic_id: source.topic_id,
                partition: source.number,
                offset,
                attempts,
                cause,
            }));
            if found.len() > known {
                // It stays until all of them are buried. Others have their turn first.
                self.dead.push(at);
            }
        }
        found
    }

    /// A dead record is stored elsewhere now, or cannot be read any more. After a seek it may be to be given again: then it is.
    pub fn bury(&mut self, topic_id: u64, partition: u16, offset: u64) {
        let Some(&at) = self.by_place.get(&(topic_id, partition)) else { return };
        if self.sources[at as usize].progress.bury(offset) {
            self.tally(at, Totals { dead: 1, ..Totals::default() });
            self.changed(at, Unwritten::Settled);
        }
    }

    /// What must be written down now: of each partition in which something was settled, and of those that are forgotten;
    /// with `all` also of those that only gave records. When leases end is among it only `with_leases`.
    pub fn take_states(&mut self, all: bool, with_leases: bool) -> Vec<Unsaved> {
        self.take_states_by_slot(all, with_leases).into_iter().map(|(_, state)| state).collect()
    }

    /// The same, each with the slot of its partition.
    pub fn take_states_by_slot(&mut self, all: bool, with_leases: bool) -> Vec<(u16, Unsaved)> {
        let mut states = std::mem::take(&mut self.forgotten);
        while let Some(at) = self.settled.pop().or_else(|| if all { self.given.pop() } else { None }) {
            let source = &mut self.sources[at as usize];
            // One that gave records may have been written with what was settled since.
            if source.unwritten != Unwritten::Nothing {
                (source.unwritten, source.is_written) = (Unwritten::Nothing, true);
                let (state, leases) = if with_leases {
                    source.progress.encode_with_leases(&self.policy)
                } else {
                    (source.progress.encode(&self.policy), None)
                };
                if let Some(holding) = &mut self.holding {
                    holding.written.insert((source.topic_id, source.number), source.progress.kept_from());
                }
                if self.is_followed {
                    source.held = source.progress.kept_from();
                }
                states.push((source.slot, (Kept::Progress, source.topic_id, source.number, Some(state))));
                if std::mem::replace(&mut source.has_leases, leases.is_some()) || leases.is_some() {
                    states.push((source.slot, (Kept::Leases, source.topic_id, source.number, leases)));
                }
            }
        }
        states
    }

    /// The state of each partition, for a subscription that takes this one's place.
    #[must_use]
    pub fn states(&self) -> Vec<(u64, u16, Vec<u8>)> {
        let sources = self.sources.iter().map(|source| (source.topic_id, source.number, &source.progress));
        let early = self.early.iter().map(|(&(topic_id, number), progress)| (topic_id, number, progress));
        let encoded = |(topic_id, number, progress): (u64, u16, &Progress)| {
            (topic_id, number, progress.encode(&self.policy))
        };
        sources.chain(early).map(encoded).collect()
    }

    /// Slot, state and leases of each partition that it serves, as they would be written.
    pub fn kept(&self) -> impl Iterator<Item = (u16, Place, Vec<u8>, Option<Vec<u8>>)> + '_ {
        self.sources.iter().map(|source| {
            let (state, leases) = source.progress.encode_with_leases(&self.policy);
            (source.slot, (source.topic_id, source.number), state, leases)
        })
    }

    /// What was written and must be forgotten with the subscription.
    pub fn written(&self) -> impl Iterator<Item = Unsaved> + '_ {
        let written = self.sources.iter().filter(|source| source.is_written);
        let places = written.map(|source| (source.topic_id, source.number)).chain(self.early.keys().copied());
        places.flat_map(forgetting).chain(self.forgotten.iter().map(|(_, state)| state.clone()))
    }

    /// Partitions that it has.
    #[must_use]
    pub fn partitions_count(&self) -> usize {
        self.sources.len()
    }

    /// How it stands in `count` of its partitions from the `first` on; of deleted topics nothing is said.
    pub fn standings<'a>(
        &'a self,
        log: &'a Log,
        first: usize,
        count: usize,
    ) -> impl Iterator<Item = Standing> + 'a {
        let some = self.sources.iter().skip(first).take(count);
        let known = some.filter(|source| !log.is_deleted(source.topic, source.topic_id));
        known.map(|source| standing(log, source, self.holding.is_some() || self.is_followed))
    }

    /// Records that are not settled in `count` of its partitions from the `first` on.
    #[must_use]
    pub fn backlog(&self, log: &Log, first: usize, count: usize) -> u64 {
        let some = self.sources.iter().skip(first).take(count);
        let known = some.filter(|source| !log.is_deleted(source.topic, source.topic_id));
        known.map(|source| backlog(log, source)).sum()
    }

    /// What became of records.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// What became of those that no consumer settled, also before this one was made or taken up.
    #[must_use]
    pub fn totals(&self) -> Totals {
        if self.scope.is_some() {
            // Partitions come and go with theirs.
            return self.sources.iter().fold(Totals::default(), |mut totals, source| {
                totals += source.progress.totals;
                totals
            });
        }
        let mut totals = self.before;
        totals += self.counts.totals;
        totals
    }

    /// Where records lay that are gone and of which nobody was told yet: topic id, partition, first offset, offset after the
    /// last, and why: `dropped`, or as a [`Gap`](crate::edge::reader::Gap) has it.
    pub fn take_gaps(&mut self) -> Vec<(u64, u16, u64, u64, &'static str)> {
        let gaps = std::mem::take(&mut self.gaps).into_iter();
        gaps.map(|((topic_id, partition, why), (from, to))| (topic_id, partition, from, to, why)).collect()
    }
}

/// A partition of the topic that has a name now.
fn place_of(log: &Log, topic: &str, number: u16) -> Option<Place> {
    let known = log.topics().find(topic.as_bytes(), name_hash(topic.as_bytes()))?;
    Some(log.topics().get(known)).filter(|entry| entry.deleted_ns == 0).map(|entry| (entry.id, number))
}

fn widen(gaps: &mut Gaps, place: (u64, u16, &'static str), from: u64, to: u64) {
    gaps.entry(place).or_insert((from, to)).1 = to;
}

/// What was settled may be open again: retention takes nothing of it from now on.
fn hold_back(log: &mut Log, source: &mut Source) {
    let floor = source.progress.kept_from();
    if floor < source.held {
        log.hold(source.topic_id, source.number, Some(source.held), Some(floor));
        source.held = floor;
    }
}

/// Refuses an offset above the end of a partition: `offset_out_of_range`. Where another node leads, word of more may be on its way.
fn check_end(log: &mut Log, source: &Source, offset: u64) -> Result<(), Problem> {
    let (end, number) = (log.resolve(source.part, Start::Latest), source.number);
    if offset <= end {
        return Ok(());
    }
    let name = log.topics().get(source.topic).name_str();
    let detail = format!("offset {offset} of partition {number} of {name} is above its end {end}");
    Err(Problem::new(Code::OffsetOutOfRange, detail))
}

/// First offset that is not settled and can still be read.
fn floor(log: &Log, source: &Source) -> u64 {
    source.progress.floor().max(log.part(source.part).low)
}

/// Records that are not settled and can still be read; of those that are open, all count until somebody finds them gone. Offsets
/// without a record count until they were looked at, but never more than there are records.
fn backlog(log: &Log, source: &Source) -> u64 {
    let part = log.part(source.part);
    let gone = part.low.saturating_sub(source.progress.next());
    source.progress.left_count(part.visible).saturating_sub(gone).min(log.readable(source.part))
}

/// `is_held`: retention waits for the subscription, so that no time of the topic bounds it.
fn standing(log: &Log, source: &Source, is_held: bool) -> Standing {
    let (part, progress) = (log.part(source.part), &source.progress);
    let (floor, end) = (floor(log, source), part.visible);
    // Offsets that a crash skipped are no records.
    let (backlog, readable) = (backlog(log, source), log.readable(source.part));
    let bytes = u128::from(part.bytes) * u128::from(backlog) / u128::from(readable.max(1));
    let dead = progress.dead_count();
    let (inherited, ahead) = progress.inherited_counts();
    let mut standing = Standing {
        topic: source.topic,
        partition: source.number,
        floor,
        end,
        behind: end.saturating_sub(floor).min(readable),
        backlog,
        is_counted: progress.is_counted(),
        in_flight: source.in_flight + (inherited + ahead) as u64,
        waiting: (progress.unsettled_count() - dead - inherited - progress.fenced_count()) as u64
            - source.in_flight,
        held: progress.held_count() + progress.fenced_count() as u64,
        dead: dead as u64,
        bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
        oldest_ns: 0,
        is_dated: true,
        until_ns: 0,
    };
    if floor >= end {
        return standing;
    }
    let mut expiry_ns = 0;
    if floor >= part.memory_low() {
        let oldest = log.batches(source.part, floor).next().map(|batch| batch.envelope);
        (standing.oldest_ns, expiry_ns) = oldest.map_or((0, 0), |found| (found.append_ns, found.expiry_ns));
    } else {
        let held = if floor < part.cold_end() { part.in_cloud() } else { part.moved };
        (standing.oldest_ns, standing.is_dated) = (held.oldest_ns, floor == part.low);
    }
    let ttl_s = log.topic_ttl_s(source.topic, standing.oldest_ns);
    let age_s = log.topics().get(source.topic).config.as_deref().map_or(0, |config| config.retention_age_s);
    let ends = [ttl_s, if is_held { 0 } else { age_s }].into_iter().filter(|bound_s| *bound_s > 0);
    let ends = ends.map(|bound_s| standing.oldest_ns.saturating_add(seconds(bound_s)));
    standing.until_ns = ends.chain(Some(expiry_ns).filter(|ns| *ns > 0)).min().unwrap_or(0);
    standing
}

/// Takes out of the count what consumers have no more; how many records that are.
fn count_out(in_flight: &mut HashMap<u32, Share>, progress: &mut Progress) -> u64 {
    let mut count = 0;
    for (consumer, size) in progress.take_released() {
        count += 1;
        if let Some(share) = in_flight.get_mut(&consumer) {
            share.records -= 1;
            share.bytes -= u64::from(size);
            if share.records == 0 {
                in_flight.remove(&consumer);
            }
        }
    }
    count
}

/// Whether topics match that nobody named.
fn has_pattern(patterns: &[String]) -> bool {
    patterns.iter().any(|pattern| pattern.contains(['*', '>']))
}

/// Where a record lies.
enum Tier {
    Memory,
    /// In this page, which was read from disk.
    Page(Arc<Page>),
    /// Nothing of it was read yet.
    Disk,
}

/// How far a look at new records went.
enum Looked {
    AtAll,
    /// A bound of the answer stopped it.
    Full,
    /// Nothing more may be open.
    NoRoom,
}

/// One pull over one partition. Its steps return `false` when a bound stopped them.
struct Visit<'a> {
    subscription: u64,
    policy: &'a Policy,
    filter: &'a Filter,
    page: Option<&'a Arc<Page>>,
    show_topic: bool,
    /// Append time from which keyed records wait for other partitions.
    fence_from_ns: i64,
    /// Deliveries that the subscription has made so far.
    sequence: u64,
    source: &'a mut Source,
    log: &'a Log,
    clock: &'a mut Clock,
    encoded: &'a mut Encoded,
    keys: &'a AckKeys,
    ask: &'a Ask,
    now_ns: i64,
    until_ns: i64,
    start: usize,
    /// Bytes of batches that the pull went through.
    looked: usize,
    lost: u64,
    dropped: u64,
    gaps: &'a mut Gaps,
    unwritten: Unwritten,
    want: Option<Want>,
    given: Given,
    out: &'a mut Vec<u8>,
}

impl Visit<'_> {
    fn run(&mut self) -> bool {
        if !self.policy.drops_oldest {
            let is_through = self.ready();
            if !is_through || self.source.progress.again().is_none() {
                return is_through && self.new_records();
            }
            let is_through = self.again();
            return self.ready() && self.new_records() && is_through;
        }
        // Which are the newest is known only once all was looked at; what lies on disk is waited for.
        self.pass_over_old();
        self.new_records() && (self.want.is_some() || self.ready())
    }

    /// Where every record counts, those that newer ones would drop need not be read.
    fn pass_over_old(&mut self) {
        let (progress, part) = (&mut self.source.progress, self.log.part(self.source.part));
        // Offsets without a record may all lie among the newest: they take no place.
        let empty = part.end - part.low - self.log.readable(self.source.part);
        let low = part.visible.saturating_sub(empty.saturating_add(self.policy.in_flight_max as u64));
        // What an earlier life left is looked at first: what waited for its key is known only then.
        let is_new = progress.is_new_from(progress.next());
        let is_sure = self.filter.is_empty() && progress.since_ns == 0 && is_new;
        if progress.next() < low && is_sure && !progress.has_dead() {
            let from = progress.floor();
            let count = progress.give_up(low);
            self.drop(from, low, count);
        }
    }

    fn drop(&mut self, from: u64, to: u64, count: u64) {
        self.dropped += count;
        self.tell("dropped", from, to);
    }

    fn tell(&mut self, why: &'static str, from: u64, to: u64) {
        widen(self.gaps, (self.source.topic_id, self.source.number, why), from, to);
        self.unwritten = self.unwritten.max(Unwritten::Given);
    }

    /// Passes over offsets that have no record any more; those that the node has lost are counted and told.
    fn pass(&mut self, to: u64, is_damaged: bool) {
        let next = self.source.progress.next();
        if next >= to {
            return;
        }
        let hole = if is_damaged { Some((to, "damaged")) } else { self.log.hole(self.source.part, next, to) };
        if let Some((end, why)) = hole {
            let lost = self.source.progress.pass_lost(end);
            if lost > 0 {
                // After a crash or a restore, offsets jump ahead. The width of that gap says nothing about the
                // number of records lost. The subscription may already be some way into it.
                let is_jump = why == "lost_tail" || (!is_damaged && end - next > LOST_TAIL_OFFSETS / 2);
                self.lost += if is_jump { 0 } else { lost };
                self.tell(why, next, end);
            }
        }
        self.source.progress.pass(to);
    }

    fn is_full(&self) -> bool {
        let is_full = self.given.messages >= self.ask.messages_max;
        is_full || self.out.len() - self.start >= self.ask.bytes_max
    }

    fn has_looked_enough(&self) -> bool {
        self.looked >= READ_LOOK_BYTES_MAX + (self.out.len() - self.start)
    }

    /// Where the record at an offset lies. What must be read from disk first, `want` says.
    fn tier(&mut self, offset: u64) -> Tier {
        let (source, part) = (&*self.source, self.log.part(self.source.part));
        let is_cold = self.log.has_disk() && (offset < part.memory_low() || source.progress.since_ns != 0);
        if !is_cold {
            return Tier::Memory;
        }
        let has = |page: &&Arc<Page>| page.covers(source.topic_id, source.number, offset);
        if let Some(page) = self.page.filter(has).filter(|_| source.progress.since_ns == 0) {
            return Tier::Page(Arc::clone(page));
        }
        // What is to be given again comes first: new records may take long.
        self.want.get_or_insert(Want {
            topic_id: source.topic_id,
            partition: source.number,
            offset,
            since_ns: source.progress.since_ns,
            end: part.memory_low(),
            records: 0,
        });
        Tier::Disk
    }

    /// Gives records that were given before, or waited for their key.
    fn ready(&mut self) -> bool {
        let mut from = 0;
        while let Some(offset) = self.source.progress.first_ready(from) {
            if self.is_full() || self.has_looked_enough() {
                return false;
            }
            let (log, tier) = (self.log, self.tier(offset));
            let batch = match &tier {
                Tier::Disk => return true,
                Tier::Page(page) if page.gap_at(offset).is_some() => {
                    self.tell("damaged", offset, offset + 1);
                    None
                }
                Tier::Page(page) => page.batches(offset).next(),
                Tier::Memory => log.batches(self.source.part, offset).next(),
            };
            match batch.filter(|batch| batch.base <= offset) {
                Some(batch) => self.ready_in(&batch, offset),
                None => self.lose(offset),
            }
            from = offset + 1;
        }
        true
    }

    /// Looks through the log once more for records whose key is free now, of which more wait than are remembered.
    fn again(&mut self) -> bool {
        while let Some(from) = self.source.progress.again() {
            let (log, handle) = (self.log, self.source.part);
            let end = self.source.progress.next();
            let to = match self.tier(from) {
                Tier::Disk => return true,
                Tier::Memory => self.batches_again(log.batches(handle, from), end).then_some(end),
                Tier::Page(page) => self.batches_again(page.batches(from), end).then(|| {
                    let after = self.source.progress.again().unwrap_or(end);
                    let gap = page.gap_at(after).map(|(_, to)| to);
                    gap.or_else(|| page.gap_after(after)).unwrap_or(page.end())
                }),
            };
            // Others have the other half of what a pull may look at.
            let Some(to) = to else { return false };
            self.lost += self.source.progress.pass_again(to);
            self.unwritten = self.unwritten.max(Unwritten::Given);
        }
        true
    }

    /// Those below `end`; `false` when that was enough for now.
    fn batches_again<'b>(&mut self, batches: impl Iterator<Item = Batch<'b>>, end: u64) -> bool {
        for batch in batches.take_while(|batch| batch.base < end) {
            let Some(from) = self.source.progress.again() else { break };
            if self.looked >= READ_LOOK_BYTES_MAX / 2 {
                return false;
            }
            self.looked += ENVELOPE_LEN + batch.bytes.len();
            self.source.progress.begin_batch(batch.envelope.append_ns);
            let given_s = self.given_s(&batch);
            let mut scratch = Vec::new();
            let records = batch::records(batch.bytes, &mut scratch).expect("stored batches were verified");
            for record in records {
                let record = record.expect("stored batches were verified");
                let offset = u64::try_from(record.offset).unwrap_or_default();
                if let Some(key) = record.key.filter(|_| offset >= from && offset < end) {
                    if !self.is_over(&batch, given_s, &record) && self.filter.takes(&record) {
                        self.source.progress.offer_again(self.policy, offset, xxh3_64(key).max(1));
                    }
                }
            }
            self.lost += self.source.progress.pass_again(batch.end().min(end));
        }
        true
    }

    /// Gives the ready records of one batch, from `wanted` on, which is one.
    fn ready_in(&mut self, batch: &Batch<'_>, wanted: u64) {
        let mut wanted = Some(wanted);
        let given_s = self.given_s(batch);
        let mut scratch = Vec::new();
        self.looked += ENVELOPE_LEN + batch.bytes.len();
        let records = batch::records(batch.bytes, &mut scratch).expect("stored batches were verified");
        for record in records {
            let record = record.expect("stored batches were verified");
            let offset = u64::try_from(record.offset).unwrap_or_default();
            while let Some(missing) = wanted.filter(|wanted| *wanted < offset) {
                self.lose(missing);
                wanted = self.source.progress.first_ready(missing + 1);
            }
            if wanted != Some(offset) {
                continue;
            }
            if self.is_full() {
                return;
            }
            if self.is_over(batch, given_s, &record) {
                self.lose(offset);
            } else {
                self.give(batch, &record, offset);
            }
            wanted = self.source.progress.first_ready(offset + 1).filter(|next| *next < batch.end());
            if wanted.is_none() {
                return;
            }
        }
        if let Some(missing) = wanted.filter(|wanted| *wanted < batch.end()) {
            self.lose(missing);
        }
    }

    /// An open record that cannot be read any more.
    fn lose(&mut self, offset: u64) {
        self.source.progress.settle(offset);
        self.unwritten = Unwritten::Settled;
        self.lost += 1;
    }

    /// Looks at what was not looked at yet, and gives what is free.
    fn new_records(&mut self) -> bool {
        loop {
            let next = self.source.progress.next();
            let part = self.log.part(self.source.part);
            if next >= part.visible || !self.source.progress.has_room(self.policy) {
                return true;
            }
            let (log, handle) = (self.log, self.source.part);
            match self.tier(next) {
                Tier::Disk => return true,
                Tier::Memory => match self.batches(log.batches(handle, next)) {
                    // Whatever else lay before the end is over and gone.
                    Looked::AtAll => self.source.progress.pass(part.visible),
                    Looked::Full => return false,
                    Looked::NoRoom => return true,
                },
                Tier::Page(page) => match self.batches(page.batches(next)) {
                    Looked::AtAll => {
                        // A damaged range begins here, or the page ends.
                        let after = self.source.progress.next();
                        match page.gap_at(after) {
                            Some((_, to)) => self.pass(to, true),
                            None => self.pass(page.gap_after(after).unwrap_or(page.end()), false),
                        }
                    }
                    Looked::Full => return false,
                    Looked::NoRoom => return true,
                },
            }
        }
    }

    fn batches<'b>(&mut self, batches: impl Iterator<Item = Batch<'b>>) -> Looked {
        for batch in batches {
            if !self.batch(&batch) {
                return Looked::Full;
            }
            if !self.source.progress.has_room(self.policy) {
                return Looked::NoRoom;
            }
        }
        Looked::AtAll
    }

    /// Looks at the records of a batch that were not looked at.
    fn batch(&mut self, batch: &Batch<'_>) -> bool {
        if self.is_full() || self.has_looked_enough() {
            return false;
        }
        self.looked += ENVELOPE_LEN + batch.bytes.len();
        self.pass(batch.base, false);
        self.source.progress.begin_batch(batch.envelope.append_ns);
        let mut scratch = Vec::new();
        let from = self.source.progress.next();
        let records = batch::records(batch.bytes, &mut scratch).expect("stored batches were verified");
        let given_s = self.given_s(batch);
        for record in records {
            let record = record.expect("stored batches were verified");
            let offset = u64::try_from(record.offset).unwrap_or_default();
            if offset < from {
                continue;
            }
            if !self.source.progress.has_room(self.policy) {
                return true;
            }
            if self.is_full() {
                return false;
            }
            let key = record.key.map_or(0, |key| xxh3_64(key).max(1));
            let is_expired = self.is_over(batch, given_s, &record);
            if is_expired && !self.source.progress.outlives_ttl(offset) || !self.filter.takes(&record) {
                self.source.progress.skip(offset, key);
                continue;
            }
            let offer = self.source.progress.offer(self.policy, offset, key, self.now_ns);
            if offer == Offer::Ready && !self.policy.drops_oldest {
                self.give(batch, &record, offset);
            } else if is_expired {
                self.source.progress.set_expiry(offset, self.now_ns);
            } else if offer == Offer::Kept {
                self.note_expiry(batch, &record, offset);
            }
            while let Some(oldest) = self.source.progress.drop_oldest(self.policy) {
                self.drop(oldest, oldest + 1, 1);
            }
        }
        self.source.progress.pass(batch.end());
        true
    }

    /// The lifetime of the records of a batch that have none of their own; `None` while nothing in it is over.
    fn given_s(&self, batch: &Batch<'_>) -> Option<u64> {
        let envelope = &batch.envelope;
        let of_topic = || self.log.topic_ttl_s(self.source.topic, envelope.append_ns);
        let is_any_over = (1..=self.now_ns).contains(&envelope.expiry_ns);
        is_any_over.then(|| given_ttl_s(envelope, batch.bytes, of_topic))
    }

    fn is_over(&self, batch: &Batch<'_>, given_s: Option<u64>, record: &RecordRef<'_>) -> bool {
        let expiry_ns = |given_s| expiry_ns(record.ttl_s, given_s, batch.envelope.append_ns);
        (1..=self.now_ns).contains(&given_s.map_or(0, expiry_ns))
    }

    /// Passes the end of a record's TTL, if it has one, to the partition's progress.
    fn note_expiry(&mut self, batch: &Batch<'_>, record: &RecordRef<'_>, offset: u64) {
        let envelope = &batch.envelope;
        if envelope.expiry_ns != 0 {
            let topic_ttl_s = self.log.topic_ttl_s(self.source.topic, envelope.append_ns);
            let end_ns = expiry_ns(record.ttl_s, topic_ttl_s, envelope.append_ns);
            self.source.progress.set_expiry(offset, if end_ns > self.now_ns { end_ns } else { i64::MAX });
        }
    }

    /// Delivers a ready record, unless it has to wait for other partitions.
    fn give(&mut self, batch: &Batch<'_>, record: &RecordRef<'_>, offset: u64) {
        let may_have_moved = self.policy.by_key && batch.envelope.append_ns >= self.fence_from_ns;
        if may_have_moved && self.source.progress.fence(offset) {
            return;
        }
        self.note_expiry(batch, record, offset);
        let source = &mut *self.source;
        let before = self.out.len();
        let attempts = source.progress.deliver(offset, self.until_ns, self.ask.consumer);
        self.unwritten = self.unwritten.max(Unwritten::Given);
        let until_ms = self.until_ns.div_euclid(MS_NS);
        let id = AckId {
            subscription: self.subscription.wrapping_add(source.progress.seeks()),
            topic_id: source.topic_id,
            partition: source.number,
            offset,
            attempt: attempts.given,
            epoch: batch.envelope.epoch,
            until_ms: until_ms as u64,
        };
        let topic = self.show_topic.then(|| self.log.topics().get(source.topic).name_str());
        let partition = u32::from(source.number);
        let origin = Origin { topic_id: source.topic_id, topic, partition, json_values: false };
        let (clock, encoded, keys) = (&mut *self.clock, &mut *self.encoded, self.keys);
        let of = (source.topic_id, source.number, self.show_topic);
        let mut write = |out: &mut Vec<u8>| {
            let attempt = attempts.count();
            encoded.write(of, offset, out, |out| encode::write_members(out, clock, &origin, record));
            encode::write_lease(out, clock, attempt, until_ms, |out| keys.seal(&id, out));
        };
        match self.ask.form {
            Form::Json => {
                if self.out.last() == Some(&b'}') {
                    self.out.push(b',');
                }
                write(self.out);
            }
            Form::Ndjson => {
                write(self.out);
                self.out.push(b'\n');
            }
            Form::Sse => {
                self.out.extend_from_slice(b"event: message\ndata: ");
                write(self.out);
                self.out.extend_from_slice(b"\n\n");
            }
            Form::WsJson => encode::write_frame(self.out, 1, write),
            Form::Binary | Form::WsBinary => unreachable!("a subscription has no binary form"),
        }
        self.sequence += 1;
        source.progress.record_delivery(offset, self.out.len() - before, self.sequence);
        self.given.messages += 1;
    }
}
