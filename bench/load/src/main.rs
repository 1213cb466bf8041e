//! `sprawl-load`: a single-threaded epoll load generator for Sprawl and comparable systems.
//!
//! - `publish.rs` repeats a prepared request and counts responses.
//! - `pubsub.rs` checks the order, content, count and latency of messages at each reader.
//! - `queue.rs` pulls and acknowledges messages.
//! - `fetch.rs` reads stored records through the Kafka protocol and verifies them.
//! - `ceiling.rs` is a server that does no work, for comparison.
//! - `hold.rs` keeps connections open while the caller measures memory.
//!
//! Each load prints one JSON line. See docs/performance.md.

mod args;
mod ceiling;
mod clock;
mod conn;
mod consumer;
mod encoder;
mod fetch;
mod hold;
mod http;
mod kafka;
mod message;
mod order;
mod publish;
mod pubsub;
mod queue;
mod random;
mod reader;
mod record_batch;
mod replies;
mod report;
mod unit;
mod wire;

use args::Args;

const USAGE: &str = "\
sprawl-load COMMAND --addr HOST:PORT [options]        one JSON line on stdout; exit 1 when the load failed

Publish, closed loop (repeats a prepared request, with an in-flight window per connection):
  http-post     --path P --body raw|json-publish|constant-file [--file F] [--content-type T] [--pipeline K]
                [--batch 100 --form binary|json|ndjson] [--rate R: open loop, R requests a second]
                [--nap US: with --rate, sleep between polls instead of spinning]
                [--token T: send it as a bearer token]
                [--key PREFIX: send an Idempotency-Key of PREFIX and a running number]
                [--messages N: stop after N] (`{n}` in --path is a running number)
                [--numbers A,B,C: `{n}` cycles through these instead]
  nats-pub      --batch 100 --window 1000        one PING per batch ends it
  jetstream-pub --batch 100 --window 1000        acks counted on an inbox per connection
  redis-publish, redis-xadd  --batch 100 --window 1000
  mqtt-pub      --qos 0|1 --batch 100 --window 1000
  kafka-produce --batch 100 --window 1000 [--leaders A,B,C: one address per partition]    acks=all
     --random N    incompressible, verifiable payloads, numbered from N (not for JSON bodies)
     --backoff MS  pause after a rejected request and continue
     --retain N    redis-xadd trims the stream to about N entries

Stored data:
  kafka-fetch   --starts A,B,C --ends A,B,C [--leaders A,B,C] --messages N: the number sent with --random
                reads the ranges once, or repeatedly for --duration
                [--at-once N: read N partitions to their end before the next N]

Server:
  ceiling       responds to every HTTP request on --addr with a constant receipt

Delivery:
  pubsub        --kind KIND [--readers N] [--publish raw|batch] [--batch B] [--window W per connection]
                [--in-flight K: at most K undelivered messages] [--rate R: open loop]
                [--messages N --passes K: K fresh topics of N messages]
     KIND: sprawl-binary sprawl-sse sprawl-ws nats redis-pubsub redis-stream nchan-sse nchan-ws mqtt
  queue-fill    --kind KIND --messages N    numbered messages for `queue`
  queue         --kind KIND --messages N [--consumers C] [--batch 100: messages a pull asks for] [--passes K: K
                subscriptions, one after another] [--rate R: open loop, publishes itself]
     KIND: sprawl sprawl-joined (acks go with the next pull) jetstream sprawl-read (plain reads, nothing to acknowledge)
     sprawl-stream (Server-Sent Events, --batch messages acknowledged together)
  million       --messages 1000000 [--publish raw|batch]   one SSE and one binary reader of one topic
  idle          --kind KIND --readers N    (sse-idle: kind sprawl-sse) open, print, hold until stdin ends
  stall         --kind KIND --readers N    the same, and never read again after the head; KIND also sprawl-queue

Everywhere: --connections N (publishers) --duration S --warmup S --size BYTES --topic T --deadline S --json
";

fn run() -> Result<String, String> {
    let mut given = std::env::args().skip(1);
    let command = match given.next() {
        Some(word) if word != "-h" && word != "--help" => word,
        _ => {
            print!("{USAGE}");
            return Ok(String::new());
        }
    };
    let args = Args::parse(given)?;
    match command.as_str() {
        "http-post" | "nats-pub" | "jetstream-pub" | "redis-publish" | "redis-xadd" | "mqtt-pub"
        | "kafka-produce" => publish::run(&command, &args),
        "kafka-fetch" => fetch::run(&args),
        "ceiling" => ceiling::run(&args),
        "pubsub" => pubsub::run(&args, &[(args.kind("--kind")?, args.number("--readers", 1)?)]),
        "queue-fill" => queue::fill(&args),
        "queue" => queue::run(&args),
        "million" => pubsub::run(
            &args,
            &[(reader::Kind::SprawlSse, 1), (reader::Kind::SprawlBinary, 1)],
        ),
        "idle" => hold::run(&args, args.kind("--kind")?, hold::Behaviour::Drain),
        "sse-idle" => hold::run(&args, reader::Kind::SprawlSse, hold::Behaviour::Drain),
        "stall" => hold::run(
            &args,
            args.kind_or("--kind", reader::Kind::SprawlSse)?,
            hold::Behaviour::Never,
        ),
        other => Err(format!("unknown command {other}; see sprawl-load --help")),
    }
}

fn main() {
    match run() {
        Ok(line) if line.is_empty() => {}
        Ok(line) => println!("{line}"),
        Err(reason) => {
            eprintln!("sprawl-load: {reason}");
            std::process::exit(1);
        }
    }
}
