//! One record of 100 bytes appended to a hot topic; 64 appends share a tick.
mod common;

use sprawl_core::log::{Log, NewRecord, Options, Receipt};
use sprawl_core::problem::Problem;
use std::hint::black_box;

type Publish = fn(&mut Log, u32, &NewRecord<'_>, &Options, i64) -> Result<Receipt, Problem>;

fn append(log: &mut Log, topic: u32, count: usize) {
    let record = NewRecord { value: &[b'x'; 100], ..NewRecord::default() };
    let options = Options::default();
    // With one visible caller and constant input, the count would depend on what the compiler inlines.
    let publish = black_box(Log::publish as Publish);
    for at in 0..count {
        publish(log, topic, &record, &options, common::NOW).expect("taken");
        if at % 64 == 63 {
            log.end_tick(common::NOW);
        }
    }
    log.end_tick(common::NOW);
}

fn main() {
    let mut log = common::log();
    let topic = log.topic_to_publish(b"orders.eu", common::NOW).expect("created");
    append(&mut log, topic, common::WARM_UP);
    append(&mut log, topic, common::operations());
}
