//! The prepared bytes that a publish load repeats, with their message and response counts.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::args::Args;
use crate::http::{Expected, Responses};
use crate::kafka::produce_request;
use crate::message::{Form, Message};
use crate::random::Payloads;
use crate::record_batch::{Template, seal, set_timestamps};
use crate::wire::{Acks, NATS_CONNECT, Resp, mqtt_connect, mqtt_packet, resp_command};

pub struct Unit {
    /// Sent once after connecting.
    pub hello: Vec<u8>,
    bytes: Vec<u8>,
    /// The offset of the path's `{n}` placeholder or of the idempotency key's number, if any.
    number_at: Option<usize>,
    /// The values that `{n}` cycles through. Without any, it is a running number.
    numbers: Vec<u64>,
    /// The offset of the payload, for loads that timestamp it.
    payload_at: Option<usize>,
    pub messages: u64,
    pub acks: u64,
    expected: Option<Expected>,
    ack_kind: AckKind,
    random: Option<RandomFill>,
}

/// Replaces the filler in each copy of a unit with new random payloads.
struct RandomFill {
    payloads: Payloads,
    first_number: u64,
    /// The position of each payload, as a distance from the end of the unit.
    distances: Vec<usize>,
    /// The length of the record batch that ends the unit, if there is one.
    batch_bytes: Option<usize>,
}

impl RandomFill {
    fn new(unit: &Unit, args: &Args, is_batch: bool) -> Result<Self, String> {
        let size = args.number("--size", 128)?;
        let template = is_batch.then(|| Template::new(unit.messages as usize, size, 0));
        let distances: Vec<usize> = match &template {
            Some(batch) => batch.values().iter().map(|at| batch.bytes().len() - at).collect(),
            // HTTP, NATS and Redis all put a line break before a payload.
            None => memchr::memmem::find_iter(&unit.bytes, &[&b"\n"[..], &b"x".repeat(size)].concat())
                .map(|at| unit.bytes.len() - at - 1)
                .collect(),
        };
        if distances.len() as u64 != unit.messages {
            return Err("--random needs raw payloads or binary batches".to_owned());
        }
        Ok(Self {
            payloads: Payloads::new(size)?,
            first_number: args.number("--random", 0)?,
            distances,
            batch_bytes: template.map(|batch| batch.bytes().len()),
        })
    }

    /// Fills unit `number`, which ends `out`.
    fn apply(&self, number: u64, out: &mut [u8]) {
        let (first, end) = (
            self.first_number + number * self.distances.len() as u64,
            out.len(),
        );
        for (message, distance) in (first..).zip(&self.distances) {
            self.payloads.write(message, &mut out[end - distance..]);
        }
        if let Some(length) = self.batch_bytes {
            set_timestamps(&mut out[end - length..], wall_ms());
            seal(&mut out[end - length..]);
        }
    }
}

#[derive(Clone, Copy)]
enum AckKind {
    Http,
    NatsPong,
    JetStream,
    Resp,
    Mqtt,
    Kafka,
}

/// Milliseconds since the Unix epoch.
pub fn wall_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |passed| passed.as_millis() as i64)
}

/// A POST with a fixed body.
pub fn post(host: &str, path: &str, content_type: &str, body: &[u8]) -> Vec<u8> {
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    [head.as_bytes(), body].concat()
}

fn joined(size: usize, batch: usize, separator: &str) -> String {
    vec![format!("{{\"payload\":\"{}\"}}", "x".repeat(size)); batch].join(separator)
}

impl Unit {
    /// Builds the unit for `command` from the options. `client` is the connection number.
    pub fn new(command: &str, args: &Args, client: usize) -> Result<Self, String> {
        let mut unit = if command == "http-post" {
            Self::http(args)?
        } else {
            Self::native(command, args, client)?
        };
        if args.has("--random") {
            let is_batch = command == "kafka-produce" || args.text("--form", "") == "binary";
            unit.random = Some(RandomFill::new(&unit, args, is_batch)?);
        }
        Ok(unit)
    }

    fn native(command: &str, args: &Args, client: usize) -> Result<Self, String> {
        let batch: usize = args.number("--batch", 100)?;
        let topic = args.text("--topic", if command == "jetstream-pub" { "j.t" } else { "t" });
        let payload = vec![b'x'; args.number("--size", 128)?];
        let mut unit = Self {
            hello: Vec::new(),
            bytes: Vec::new(),
            number_at: None,
            numbers: Vec::new(),
            payload_at: None,
            messages: batch as u64,
            acks: batch as u64,
            expected: None,
            ack_kind: AckKind::Resp,
            random: None,
        };
        let mut one = Vec::new();
        match command {
            "nats-pub" | "jetstream-pub" => {
                let reply = if command == "nats-pub" {
                    String::new()
                } else {
                    format!("_INBOX.{client} ")
                };
                unit.hello.extend_from_slice(NATS_CONNECT);
                if !reply.is_empty() {
                    unit.hello
                        .extend_from_slice(format!("SUB {reply}1\r\n").as_bytes());
                }
                unit.hello.extend_from_slice(b"PING\r\n");
                one.extend_from_slice(format!("PUB {topic} {reply}{}\r\n", payload.len()).as_bytes());
                one.extend_from_slice(&payload);
                one.extend_from_slice(b"\r\n");
                unit.bytes = one.repeat(batch);
                if command == "nats-pub" {
                    unit.ack_kind = AckKind::NatsPong;
                    unit.acks = 1;
                    unit.bytes.extend_from_slice(b"PING\r\n");
                } else {
                    unit.ack_kind = AckKind::JetStream;
                }
            }
            "redis-publish" => resp_command(&[b"PUBLISH", topic.as_bytes(), &payload], &mut one),
            "redis-xadd" if args.has("--retain") => {
                let (key, count) = (topic.as_bytes(), args.text("--retain", "").as_bytes());
                resp_command(
                    &[b"XADD", key, b"MAXLEN", b"~", count, b"*", b"d", &payload],
                    &mut one,
                );
            }
            "kafka-produce" => {
                unit.ack_kind = AckKind::Kafka;
                unit.acks = 1;
                let template = Template::new(batch, payload.len(), wall_ms());
                unit.bytes = produce_request(topic, client % args.leaders()?.len(), template.bytes());
            }
            "redis-xadd" => resp_command(&[b"XADD", topic.as_bytes(), b"*", b"d", &payload], &mut one),
            "mqtt-pub" => {
                unit.ack_kind = AckKind::Mqtt;
                mqtt_connect(&format!("load-{client}"), &mut unit.hello);
                let qos: u8 = args.number("--qos", 0)?;
                for number in 1..=batch as u16 {
                    let mut body = (topic.len() as u16).to_be_bytes().to_vec();
                    body.extend_from_slice(topic.as_bytes());
                    if qos == 1 {
                        body.extend_from_slice(&number.to_be_bytes());
                    }
                    body.extend_from_slice(&payload);
                    mqtt_packet(0x30 | qos << 1, &body, &mut unit.bytes);
                }
                if qos == 0 {
                    unit.acks = 1;
                    unit.bytes.extend_from_slice(&[0xc0, 0]);
                }
            }
            other => return Err(format!("no unit for {other}")),
        }
        if unit.bytes.is_empty() {
            unit.bytes = one.repeat(batch);
        }
        Ok(unit)
    }

    fn http(args: &Args) -> Result<Self, String> {
        let size: usize = args.number("--size", 128)?;
        let batch: usize = args.number("--batch", 1)?;
        let topic = args.text("--topic", "t");
        let raw = vec![b'x'; size];
        let default_path = format!("/v1/topics/{topic}/messages");
        let (mut path, mut kind, body, mut expected) = (default_path.as_str(), "text/plain", raw, None);
        let mut messages = 1;
        let body = if args.has("--form") {
            messages = batch as u64;
            expected = Some(Expected {
                token: b"\"offset\":",
                count: batch,
            });
            match args.text("--form", "") {
                "binary" => {
                    kind = "application/x-sprawl-batch";
                    expected = Some(Expected {
                        token: b"\"base_offset\":",
                        count: 1,
                    });
                    Template::new(batch, size, wall_ms()).bytes().to_vec()
                }
                "json" => {
                    kind = "application/vnd.sprawl.messages+json";
                    format!("{{\"messages\":[{}]}}", joined(size, batch, ",")).into_bytes()
                }
                "ndjson" => {
                    kind = "application/x-ndjson";
                    (joined(size, batch, "\n") + "\n").into_bytes()
                }
                other => return Err(format!("--form {other}: binary, json or ndjson")),
            }
        } else {
            match args.text("--body", "raw") {
                "raw" => body,
                "json-publish" => {
                    (path, kind) = ("/publish", "application/json");
                    format!("{{\"topic\":\"{topic}\",\"payload\":\"{}\"}}", "x".repeat(size)).into_bytes()
                }
                "constant-file" => {
                    let file = args.text("--file", "");
                    std::fs::read(file).map_err(|e| format!("--file {file}: {e}"))?
                }
                other => return Err(format!("--body {other}: raw, json-publish or constant-file")),
            }
        };
        let path = args.text("--path", path);
        let kind = args.text("--content-type", kind);
        let host = args.text("--addr", "localhost");
        let mut number_at = path.find("{n}").map(|at| "POST ".len() + at);
        let mut bytes = post(host, &path.replacen("{n}", "", 1), kind, &body);
        if args.has("--token") {
            let header = format!("Authorization: Bearer {}\r\n", args.text("--token", ""));
            let at = bytes.len() - body.len() - "\r\n".len();
            bytes.splice(at..at, header.into_bytes());
        }
        if args.has("--key") {
            if number_at.is_some() || args.has("--rate") {
                return Err("--key cannot be combined with --rate or with {n} in --path".to_owned());
            }
            let header = format!("Idempotency-Key: {}\r\n", args.text("--key", ""));
            let at = bytes.len() - body.len() - "\r\n".len();
            number_at = Some(at + header.len() - "\r\n".len());
            bytes.splice(at..at, header.into_bytes());
        }
        let filler = b"x".repeat(size);
        let payload_at = if messages == 1 {
            memchr::memmem::find(&bytes, &filler)
        } else {
            None
        };
        Ok(Self {
            hello: Vec::new(),
            bytes,
            number_at,
            numbers: args.numbers("--numbers")?,
            payload_at,
            messages,
            acks: 1,
            expected,
            ack_kind: AckKind::Http,
            random: None,
        })
    }

    pub fn counter(&self) -> Acks {
        match self.ack_kind {
            AckKind::Http => Acks::Http(Responses::new(self.expected.clone())),
            AckKind::NatsPong => Acks::NatsPong { is_open: false },
            AckKind::JetStream => Acks::JetStream,
            AckKind::Resp => Acks::Resp(Resp::default()),
            AckKind::Mqtt => Acks::Mqtt,
            AckKind::Kafka => Acks::Kafka,
        }
    }

    /// Appends the unit, replacing any `{n}` in its path with `number`.
    pub fn push(&self, number: u64, out: &mut Vec<u8>) {
        match self.number_at {
            None => out.extend_from_slice(&self.bytes),
            Some(at) => {
                let index = (number as usize).checked_rem(self.numbers.len());
                let number = index.map_or(number, |index| self.numbers[index]);
                out.extend_from_slice(&self.bytes[..at]);
                out.extend_from_slice(number.to_string().as_bytes());
                out.extend_from_slice(&self.bytes[at..]);
            }
        }
        if let Some(random) = &self.random {
            random.apply(number, out);
        }
    }

    /// Appends the unit. A single-message unit gets a numbered, timestamped payload.
    pub fn push_stamped(&self, form: &Form, message: Message, out: &mut Vec<u8>) {
        let Some(at) = self.payload_at.filter(|_| self.random.is_none()) else {
            self.push(message.sequence, out);
            return;
        };
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        form.write(message, &mut out[start + at..start + at + form.size]);
    }
}
