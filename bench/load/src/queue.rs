//! Work-queue loads: competing consumers with explicit acks.
//!
//! `queue-fill` publishes N numbered messages. `queue` consumes them `--passes` times, each with a
//! new subscription. With `--rate` it publishes concurrently and measures latency from each
//! message's scheduled time. Every message must arrive once, and timing ends when the last ack is
//! confirmed.

use std::net::SocketAddr;

use crate::args::Args;
use crate::clock::{cpu_seconds, now_ns, ns};
use crate::conn::{Conn, EpollSet, Event, SCRATCH_BYTES};
use crate::consumer::{Consumer, Source};
use crate::encoder::Encoder;
use crate::http::{Responses, excerpt};
use crate::message::{Form, Message, PROBE};
use crate::replies::Replies;
use crate::report::{Histogram, Line};
use crate::wire::{Acks, NATS_CONNECT};

/// The limit on unacknowledged publishes while filling the queue.
const WINDOW: u64 = 1000;

/// The settings of a run.
struct Plan {
    source: Source,
    addr: SocketAddr,
    topic: String,
    form: Form,
    /// Messages per pull, and per publish while filling the queue.
    batch: usize,
    consumers: usize,
    deadline_ns: u64,
}

impl Plan {
    fn new(args: &Args) -> Result<Self, String> {
        let source = Source::parse(args.text("--kind", "sprawl"))?;
        let topic = if source == Source::JetStream { "j.t" } else { "t" };
        let consumers = args.number("--consumers", 1)?;
        if consumers != 1 && source == Source::Reads {
            return Err("plain reads are not shared: --consumers 1".to_owned());
        }
        Ok(Self {
            source,
            addr: args.addr()?,
            topic: args.text("--topic", topic).to_owned(),
            form: Form::new(true, args.number("--size", 128)?)?,
            batch: args.number("--batch", 100)?,
            consumers,
            deadline_ns: ns(args.number("--deadline", 10.0)?),
        })
    }
}

struct Publisher {
    conn: Conn,
    acks: Acks,
    encoder: Encoder,
    /// Responses expected per publish.
    responses: u64,
    outstanding: u64,
}

impl Publisher {
    fn open(plan: &Plan, set: &EpollSet, token: usize, batch: usize) -> Result<Self, String> {
        let (topic, size) = (&plan.topic, plan.form.size);
        let mut conn = Conn::open(plan.addr, set, token)?;
        let (acks, encoder, responses) = if plan.source == Source::JetStream {
            conn.out().extend_from_slice(NATS_CONNECT);
            conn.out()
                .extend_from_slice(format!("SUB _INBOX.p.{token} 1\r\n").as_bytes());
            let encoder = Encoder {
                prefix: format!("PUB {topic} _INBOX.p.{token} {size}\r\n").into_bytes(),
                suffix: b"\r\n",
                template: None,
                batch,
                form: plan.form.clone(),
            };
            (Acks::JetStream, encoder, batch as u64)
        } else {
            let path = format!("/v1/topics/{topic}/messages");
            let encoder = Encoder::posts("load", &path, batch, &plan.form);
            (Acks::Http(Responses::new(None)), encoder, 1)
        };
        Ok(Self {
            conn,
            acks,
            encoder,
            responses,
            outstanding: 0,
        })
    }

    fn send(&mut self, publisher: u16, sequence: u64, due_ns: u64) -> Result<(), String> {
        let first = Message {
            publisher,
            sequence,
            due_ns,
        };
        self.encoder.push(first, self.conn.out());
        self.outstanding += self.responses;
        self.conn.flush()
    }

    fn receive(&mut self, scratch: &mut [u8]) -> Result<(), String> {
        let (mut seen, acks) = (Replies::default(), &mut self.acks);
        self.conn.receive(scratch, |data| acks.feed(data, &mut seen))?;
        if let Some(reason) = seen.first_error {
            return Err(format!("a publish was rejected: {reason}"));
        }
        self.outstanding = self
            .outstanding
            .checked_sub(seen.acks)
            .ok_or("unexpected response")?;
        for _ in 0..seen.pings {
            self.conn.out().extend_from_slice(b"PONG\r\n");
        }
        self.conn.flush()
    }
}

/// Delivery counts and latencies.
struct Tally {
    form: Form,
    /// Whether each sequence number was received in this pass.
    seen: Vec<bool>,
    delivered: u64,
    duplicates: u64,
    /// Messages due in the measured span, and how long they took.
    measured: u64,
    histogram: Histogram,
    from_ns: u64,
    /// When the last message came, or was settled.
    last_ns: u64,
}

impl Tally {
    fn note(&mut self, payload: &[u8]) -> Result<(), String> {
        let message = self
            .form
            .read(payload)
            .ok_or_else(|| format!("a message that was not sent: {}", excerpt(payload)))?;
        if message.publisher == PROBE {
            return Ok(());
        }
        let index = message.sequence as usize;
        if index >= self.seen.len() {
            self.seen.resize(index + 1, false);
        }
        if std::mem::replace(&mut self.seen[index], true) {
            self.duplicates += 1;
            return Ok(());
        }
        self.delivered += 1;
        self.last_ns = now_ns();
        if message.due_ns >= self.from_ns {
            self.measured += 1;
            self.histogram.add(self.last_ns - message.due_ns);
        }
        Ok(())
    }
}

/// The connections of one pass.
struct Pass<'a> {
    plan: &'a Plan,
    set: EpollSet,
    consumers: Vec<Consumer>,
    publishers: Vec<Publisher>,
    tally: &'a mut Tally,
    scratch: Vec<u8>,
    events: Vec<Event>,
}

impl<'a> Pass<'a> {
    /// Opens `publishers`, each sending `batch` messages at once.
    fn open(plan: &'a Plan, tally: &'a mut Tally, publishers: usize, batch: usize) -> Result<Self, String> {
        let set = EpollSet::new()?;
        let publishers = (0..publishers)
            .map(|index| Publisher::open(plan, &set, 2 * plan.consumers + index, batch))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            plan,
            set,
            consumers: Vec::new(),
            publishers,
            tally,
            scratch: vec![0; SCRATCH_BYTES],
            events: Vec::new(),
        })
    }

    /// Creates the subscription `name` and starts its consumers.
    fn consume(&mut self, name: &str) -> Result<(), String> {
        let plan = self.plan;
        plan.source.subscribe(plan.addr, &plan.topic, name)?;
        let (names, sizes) = ((plan.topic.as_str(), name), (plan.batch, plan.form.size));
        for number in 0..plan.consumers {
            let consumer = Consumer::open(plan.source, plan.addr, &self.set, number, names, sizes)?;
            self.consumers.push(consumer);
        }
        self.tally.last_ns = now_ns();
        self.consumers.iter_mut().try_for_each(Consumer::advance)
    }

    fn turn(&mut self, timeout_ms: u64) -> Result<(), String> {
        self.set.wait(timeout_ms, &mut self.events)?;
        let (scratch, tally) = (&mut self.scratch, &mut *self.tally);
        for event in &self.events {
            let Some(consumer) = self.consumers.get_mut(event.token / 2) else {
                let publisher = &mut self.publishers[event.token - 2 * self.plan.consumers];
                if event.is_readable {
                    publisher.receive(scratch)?;
                }
                publisher.conn.flush()?;
                continue;
            };
            if event.is_readable {
                let before = consumer.settled;
                if event.token % 2 == 0 {
                    consumer.receive(scratch, &mut |payload| tally.note(payload))?;
                } else {
                    consumer.receive_acks(scratch)?;
                }
                if consumer.settled != before {
                    tally.last_ns = now_ns();
                }
                consumer.advance()?;
            } else {
                consumer.flush()?;
            }
        }
        Ok(())
    }

    /// Waits until `is_over`; false when nothing is published, delivered or settled for the deadline.
    fn wait(&mut self, is_over: impl Fn(&Self) -> bool) -> Result<bool, String> {
        while !is_over(self) {
            if now_ns().saturating_sub(self.tally.last_ns) > self.plan.deadline_ns {
                return Ok(false);
            }
            self.turn(20)?;
        }
        Ok(true)
    }

    /// Waits until `sent` messages are delivered and settled. Returns false on a stall.
    fn drain(&mut self, sent: u64) -> Result<bool, String> {
        if !self.wait(|pass| pass.tally.delivered >= sent)? {
            return Ok(false);
        }
        // Each consumer's last pull may have returned a partial batch.
        self.consumers.iter_mut().try_for_each(Consumer::finish)?;
        self.wait(|pass| pass.consumers.iter().all(Consumer::is_settled))
    }

    /// Publishes `count` messages, as many at once as the window holds.
    fn fill(&mut self, count: u64) -> Result<(), String> {
        let batch = self.publishers[0].encoder.batch as u64;
        let responses = self.publishers[0].responses;
        let mut sent = 0;
        while sent < count || self.publishers[0].outstanding > 0 {
            let publisher = &mut self.publishers[0];
            while sent < count && publisher.outstanding / responses * batch < WINDOW {
                publisher.send(0, sent, 0)?;
                sent += batch;
            }
            let before = publisher.outstanding;
            self.turn(20)?;
            if self.publishers[0].outstanding != before {
                self.tally.last_ns = now_ns();
            } else if now_ns() - self.tally.last_ns > self.plan.deadline_ns {
                return Err(format!("no response to publishes after {sent}"));
            }
        }
        Ok(())
    }

    /// Sends message `n` at `start + n / rate`, spinning in between. Returns the number sent.
    fn publish_by_schedule(&mut self, start: u64, end: u64, rate: f64) -> Result<u64, String> {
        let mut sent = 0;
        loop {
            let due = start + (sent as f64 * 1e9 / rate) as u64;
            if due >= end {
                return Ok(sent);
            }
            if now_ns() >= due {
                let index = sent as usize % self.publishers.len();
                self.publishers[index].send(0, sent, due)?;
                sent += 1;
                if sent % 32 != 0 {
                    continue;
                }
            }
            // Read deliveries even when behind schedule.
            self.turn(0)?;
        }
    }
}

/// Publishes `--messages` numbered messages.
pub fn fill(args: &Args) -> Result<String, String> {
    let plan = Plan::new(args)?;
    let mut tally = new_tally(&plan);
    let count: u64 = args.number("--messages", 100_000)?;
    if !count.is_multiple_of(plan.batch as u64) {
        return Err(format!(
            "--messages {count} is not a multiple of --batch {}",
            plan.batch
        ));
    }
    Pass::open(&plan, &mut tally, 1, plan.batch)?.fill(count)?;
    let mut line = Line::new("queue-fill");
    line.count("total", count);
    Ok(line.end())
}

/// Consumes the existing messages, or those published at `--rate`, and returns the report.
pub fn run(args: &Args) -> Result<String, String> {
    let plan = Plan::new(args)?;
    let mut tally = new_tally(&plan);
    let (mut sent, mut measured_ns, mut is_stalled) = (0, 0, false);
    let cpu = cpu_seconds();
    let rate: f64 = args.number("--rate", 0.0)?;
    if rate > 0.0 {
        let mut pass = Pass::open(&plan, &mut tally, args.number("--connections", 1)?, 1)?;
        // Create the topic first, because page reads require it to exist.
        pass.publishers[0].send(PROBE, 0, 0)?;
        if !pass.wait(|pass| pass.publishers[0].outstanding == 0)? {
            return Err("no response to the first publish".to_owned());
        }
        pass.consume(&format!("q{}", std::process::id()))?;
        let start = now_ns();
        pass.tally.from_ns = start + ns(args.number("--warmup", 0.5)?);
        measured_ns = ns(args.number("--duration", 2.0)?);
        sent = pass.publish_by_schedule(start, pass.tally.from_ns + measured_ns, rate)?;
        is_stalled = !pass.drain(sent)?;
    } else {
        let messages: u64 = args.number("--messages", 100_000)?;
        for number in 0..args.number("--passes", 1)? {
            tally.seen.clear();
            let mut pass = Pass::open(&plan, &mut tally, 0, 1)?;
            let start = now_ns();
            sent += messages;
            // Use a new name, because an earlier run's subscription is already drained.
            pass.consume(&format!("q{}-{number}", std::process::id()))?;
            is_stalled = !pass.drain(sent)?;
            measured_ns += tally.last_ns - start;
            if is_stalled {
                break;
            }
        }
        tally.measured = tally.delivered;
    }
    let mut line = Line::new("queue");
    let seconds = measured_ns as f64 / 1e9;
    line.real("rate", tally.measured as f64 / seconds);
    line.count("count", tally.measured);
    line.real("seconds", seconds);
    line.count("total", tally.delivered);
    line.count("sent", sent);
    line.count("consumers", plan.consumers as u64);
    line.count("lost", sent.saturating_sub(tally.delivered));
    line.count("duplicates", tally.duplicates);
    line.boolean("stalled", is_stalled);
    if rate > 0.0 {
        line.latency(&tally.histogram);
    }
    line.real("generator_cpu_s", cpu_seconds() - cpu);
    Ok(line.end())
}

fn new_tally(plan: &Plan) -> Tally {
    Tally {
        form: plan.form.clone(),
        seen: Vec::new(),
        delivered: 0,
        duplicates: 0,
        measured: 0,
        histogram: Histogram::new(),
        from_ns: u64::MAX,
        last_ns: now_ns(),
    }
}
