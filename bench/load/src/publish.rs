//! Publish loads: closed loop, or open loop at a fixed rate.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::args::Args;
use crate::clock::{cpu_seconds, now_ns, ns};
use crate::conn::{Conn, EpollSet, Event, SCRATCH_BYTES};
use crate::message::{Form, Message};
use crate::replies::Replies;
use crate::report::{Histogram, Line};
use crate::unit::Unit;
use crate::wire::Acks;

struct Client {
    conn: Conn,
    acks: Acks,
    unit: Unit,
    is_ready: bool,
    /// Responses received for the oldest unit in flight.
    part: u64,
    /// When each unit in flight was sent, or was due.
    sent_ns: VecDeque<u64>,
}

#[derive(Default)]
struct Totals {
    /// Units sent.
    sent: u64,
    /// Open-loop units skipped because their connection's output queue was full.
    withheld: u64,
    /// Connections closed by the server. `unknown` counts the units that were in flight on them.
    disconnects: u64,
    unknown: u64,
    /// The duration of an open loop's send phase.
    offered_ns: u64,
    /// Acknowledged messages. `measured` counts those within the measurement interval.
    acked: u64,
    measured: u64,
    errors: u64,
    rejected: u64,
    first_error: Option<String>,
    last_ns: u64,
    /// The end of the pause that follows a rejection, or 0.
    resume_ns: u64,
}

/// The output queue limit of an open-loop connection. Further messages are skipped.
const QUEUED_BYTES_MAX: usize = 64 << 10;

/// Messages that a late open loop may generate before it flushes and reads responses.
const BEHIND_MAX: u64 = 4096;

struct Load {
    clients: Vec<Client>,
    set: EpollSet,
    scratch: Vec<u8>,
    totals: Totals,
    histogram: Histogram,
    /// Units in flight per connection.
    window: usize,
    /// Units to send in all.
    limit: u64,
    /// The measured span.
    from_ns: u64,
    to_ns: u64,
    is_open_loop: bool,
    /// Connection `n` goes to leader `n` modulo their count.
    leaders: Vec<SocketAddr>,
    /// The pause of a closed loop after a rejection. If it is 0, rejections count as failures.
    backoff_ns: u64,
}

/// Runs one publish load and returns its report.
pub fn run(command: &str, args: &Args) -> Result<String, String> {
    let leaders = args.leaders()?;
    let set = EpollSet::new()?;
    let mut clients = Vec::new();
    for index in 0..args.number("--connections", 1)? {
        let unit = Unit::new(command, args, index)?;
        let mut conn = Conn::open(leaders[index % leaders.len()], &set, index)?;
        conn.out().extend_from_slice(&unit.hello);
        conn.flush()?;
        let acks = unit.counter();
        let is_ready = !acks.needs_handshake();
        clients.push(Client {
            conn,
            acks,
            unit,
            is_ready,
            part: 0,
            sent_ns: VecDeque::new(),
        });
    }
    let messages = clients.first().ok_or("--connections 0")?.unit.messages;
    let window = if command == "http-post" {
        args.number("--pipeline", 1)?
    } else {
        (args.number("--window", 1000)? / messages).max(1) as usize
    };
    let limit = match args.number("--messages", 0_u64)? {
        0 => u64::MAX,
        count => count.div_ceil(messages),
    };
    let mut load = Load {
        clients,
        set,
        scratch: vec![0; SCRATCH_BYTES],
        totals: Totals::default(),
        histogram: Histogram::new(),
        window,
        limit,
        from_ns: u64::MAX,
        to_ns: u64::MAX,
        is_open_loop: args.has("--rate"),
        leaders,
        backoff_ns: args.number("--backoff", 0_u64)? * 1_000_000,
    };
    load.shake_hands()?;
    let cpu = cpu_seconds();
    let start = now_ns();
    let warmup = if limit == u64::MAX {
        ns(args.number("--warmup", 0.5)?)
    } else {
        0
    };
    load.from_ns = start + warmup;
    load.to_ns = if limit == u64::MAX {
        load.from_ns + ns(args.number("--duration", 2.0)?)
    } else {
        u64::MAX
    };
    let deadline = ns(args.number("--deadline", 10.0)?);
    if load.is_open_loop {
        load.open_loop(args, start)?;
    } else {
        load.closed_loop(deadline)?;
    }
    load.drain(deadline)?;
    Ok(load.report(command, args.number("--size", 128)?, cpu_seconds() - cpu))
}

impl Load {
    fn failures(&self) -> u64 {
        self.totals.errors
            - if self.backoff_ns > 0 {
                self.totals.rejected
            } else {
                0
            }
    }

    fn shake_hands(&mut self) -> Result<(), String> {
        let end = now_ns() + ns(10.0);
        while self.clients.iter().any(|client| !client.is_ready) {
            if now_ns() > end {
                return Err("no response to the handshake within 10 s".to_owned());
            }
            self.turn(100, &mut Vec::new(), |_, _| Ok(()))?;
        }
        Ok(())
    }

    /// Runs one event loop iteration and calls `then` for each connection that received data.
    fn turn(
        &mut self,
        timeout_ms: u64,
        events: &mut Vec<Event>,
        mut then: impl FnMut(&mut Client, &mut Totals) -> Result<(), String>,
    ) -> Result<(), String> {
        self.set.wait(timeout_ms, events)?;
        for event in events.iter() {
            let done = self.serve(event, &mut then);
            self.recover(event.token, done)?;
        }
        Ok(())
    }

    /// Handles one readiness event.
    fn serve(
        &mut self,
        event: &Event,
        then: &mut impl FnMut(&mut Client, &mut Totals) -> Result<(), String>,
    ) -> Result<(), String> {
        let client = &mut self.clients[event.token];
        if event.is_readable {
            let mut seen = Replies::default();
            let acks = &mut client.acks;
            // Count the responses even if the connection closed after them.
            let received = client
                .conn
                .receive(&mut self.scratch, |data| acks.feed(data, &mut seen));
            client.is_ready |= seen.is_ready;
            for _ in 0..seen.pings {
                client.conn.out().extend_from_slice(b"PONG\r\n");
            }
            let now = now_ns();
            let is_measured = now >= self.from_ns && now < self.to_ns;
            self.totals.errors += seen.errors;
            self.totals.rejected += seen.rejected;
            if seen.rejected > 0 && self.backoff_ns > 0 {
                self.totals.resume_ns = now + self.backoff_ns;
            }
            if self.totals.first_error.is_none() {
                self.totals.first_error = seen.first_error;
            }
            client.part += seen.acks + seen.errors;
            while client.part >= client.unit.acks {
                client.part -= client.unit.acks;
                let sent = client.sent_ns.pop_front().ok_or("unexpected response")?;
                if is_measured && seen.acks > 0 && (!self.is_open_loop || sent >= self.from_ns) {
                    self.histogram.add(now.saturating_sub(sent));
                }
                self.totals.last_ns = now;
            }
            let per_ack = client.unit.messages / client.unit.acks;
            self.totals.acked += seen.acks * per_ack;
            self.totals.measured += if is_measured { seen.acks * per_ack } else { 0 };
            received?;
            then(client, &mut self.totals)?;
            client.conn.flush()?;
        }
        if event.is_writable && client.conn.wants_write() {
            client.conn.flush()?;
        }
        Ok(())
    }

    fn closed_loop(&mut self, deadline: u64) -> Result<(), String> {
        let (window, limit, end) = (self.window, self.limit, self.to_ns);
        let fill = |client: &mut Client, totals: &mut Totals| {
            let now = now_ns();
            while client.sent_ns.len() < window
                && totals.sent < limit
                && (totals.resume_ns..end).contains(&now)
            {
                client.unit.push(totals.sent, client.conn.out());
                client.sent_ns.push_back(now);
                totals.sent += 1;
            }
            Ok(())
        };
        let mut events = Vec::new();
        let mut progress = (self.totals.acked, now_ns());
        let mut needs_refill = true;
        while now_ns() < end && (self.totals.sent < limit) {
            if needs_refill && now_ns() >= self.totals.resume_ns {
                self.totals.resume_ns = 0;
                for client in &mut self.clients {
                    fill(client, &mut self.totals)?;
                    client.conn.flush()?;
                }
            }
            self.turn(if self.totals.resume_ns > 0 { 1 } else { 100 }, &mut events, fill)?;
            needs_refill = self.totals.resume_ns > 0;
            if self.failures() > 10_000 {
                break;
            }
            if self.totals.acked != progress.0 {
                progress = (self.totals.acked, now_ns());
            } else if now_ns() - progress.1 > deadline {
                return Err(format!(
                    "no response for {} s after {}",
                    deadline / 1_000_000_000,
                    progress.0
                ));
            }
        }
        Ok(())
    }

    /// Sends message `n` at `start + n / rate`, round-robin over the connections.
    ///
    /// The loop spins unless `--nap` is set. Messages that are due together share one write per
    /// connection. If the server falls behind, messages are skipped instead of delayed.
    fn open_loop(&mut self, args: &Args, start: u64) -> Result<(), String> {
        let rate: f64 = args.number("--rate", 1000.0)?;
        let nap = Duration::from_micros(args.number("--nap", 0)?);
        let form = Form::new(true, args.number("--size", 128)?)?;
        let mut events = Vec::new();
        let mut unwritten: Vec<usize> = Vec::new();
        let end = self.to_ns;
        let (mut made, mut polled) = (0_u64, 0_u64);
        while self.totals.sent < self.limit {
            let due = start + (made as f64 * 1e9 / rate) as u64;
            if due >= end {
                break;
            }
            if now_ns() < due || made - polled == BEHIND_MAX {
                polled = made;
                for index in unwritten.drain(..) {
                    let conn = &mut self.clients[index].conn;
                    if !conn.wants_write() && conn.queued() > 0 {
                        let done = conn.flush();
                        self.recover(index, done)?;
                    }
                }
                // Read responses even when behind schedule.
                self.turn(0, &mut events, |_, _| Ok(()))?;
                let left = Duration::from_nanos(due.saturating_sub(now_ns()));
                if !nap.is_zero() && !left.is_zero() {
                    std::thread::sleep(nap.min(left));
                }
                continue;
            }
            let index = made as usize % self.clients.len();
            made += 1;
            let client = &mut self.clients[index];
            if client.conn.queued() > QUEUED_BYTES_MAX {
                self.totals.withheld += 1;
                continue;
            }
            let message = Message {
                publisher: index as u16,
                sequence: self.totals.sent,
                due_ns: due,
            };
            client.unit.push_stamped(&form, message, client.conn.out());
            client.sent_ns.push_back(due);
            unwritten.push(index);
            self.totals.sent += 1;
        }
        self.totals.offered_ns = now_ns() - start;
        for index in 0..self.clients.len() {
            let done = self.clients[index].conn.flush();
            self.recover(index, done)?;
        }
        Ok(())
    }

    /// Reconnects after a connection error in an open loop. A closed loop returns the error.
    fn recover(&mut self, index: usize, done: Result<(), String>) -> Result<(), String> {
        if done.is_ok() || !self.is_open_loop {
            return done;
        }
        let client = &mut self.clients[index];
        self.totals.disconnects += 1;
        self.totals.unknown += client.sent_ns.len() as u64;
        client.sent_ns.clear();
        client.part = 0;
        client.acks = client.unit.counter();
        client.conn = Conn::open(self.leaders[index % self.leaders.len()], &self.set, index)?;
        Ok(())
    }

    fn drain(&mut self, deadline: u64) -> Result<(), String> {
        let end = now_ns() + deadline;
        while self.clients.iter().any(|client| !client.sent_ns.is_empty()) && now_ns() < end {
            self.turn(50, &mut Vec::new(), |_, _| Ok(()))?;
        }
        Ok(())
    }

    fn report(&self, command: &str, size: u64, cpu: f64) -> String {
        let in_flight: usize = self.clients.iter().map(|client| client.sent_ns.len()).sum();
        let end = if self.limit == u64::MAX {
            self.to_ns
        } else {
            self.totals.last_ns
        };
        let seconds = end.saturating_sub(self.from_ns) as f64 / 1e9;
        let mut line = Line::new(command);
        line.real("rate", self.totals.measured as f64 / seconds.max(1e-9));
        line.count("count", self.totals.measured);
        line.real("seconds", seconds);
        line.count("total", self.totals.acked);
        line.count("sent", self.totals.sent * self.clients[0].unit.messages);
        line.count("unanswered", in_flight as u64 * self.clients[0].unit.messages);
        line.count("withheld", self.totals.withheld * self.clients[0].unit.messages);
        if self.is_open_loop {
            let offered = (self.totals.sent + self.totals.withheld) * self.clients[0].unit.messages;
            line.real(
                "offered",
                offered as f64 * 1e9 / self.totals.offered_ns.max(1) as f64,
            );
        }
        line.count("cut", self.totals.disconnects);
        line.count("unknown", self.totals.unknown * self.clients[0].unit.messages);
        line.count("errors", self.failures());
        line.count("refused", self.totals.rejected * self.clients[0].unit.messages);
        line.count("bytes", self.totals.measured * size);
        line.latency(&self.histogram);
        if self.is_open_loop {
            line.buckets(&self.histogram);
        }
        line.real("generator_cpu_s", cpu);
        if let Some(error) = &self.totals.first_error {
            line.text("first_error", error);
        }
        line.end()
    }
}
