//! One job of each of 16 keys published, pulled and acknowledged, in a fair subscription without limits.
mod common;

use sprawl_core::delivery::ack_id::{ACK_ID_LEN, AckKeys};
use sprawl_core::delivery::progress::Policy;
use sprawl_core::delivery::subscription::{AckAction, PullRequest, Subscription};
use sprawl_core::log::{NewRecord, Options};
use sprawl_core::read::encode::Form;
use sprawl_core::read::encode_cache::EncodeCache;
use sprawl_core::read::reader::Filter;
use sprawl_core::time_format::Clock;

const KEYS: u8 = 16;
const ACK_ID_FIELD: &[u8] = b"\"ack_id\":\"";

fn main() {
    let mut log = common::log();
    let topic = log.topic_to_publish(b"jobs", common::NOW).expect("created");
    let policy = Policy { is_fair: true, ..Policy::default() };
    let filter = Filter { key: None, headers: Vec::new() };
    let mut subscription = Subscription::new(7, vec!["jobs".into()], "dead".into(), policy, filter);
    subscription.adopt_all(&log);
    let request = PullRequest {
        is_prefetch: false,
        is_sqs_receive: false,
        messages_max: KEYS.into(),
        bytes_max: 1 << 20,
        lease_ns: 30_000_000_000,
        form: Form::Ndjson,
        consumer: 1,
    };
    let ack_keys = AckKeys::new(&[(0, [7; 16])]);
    let (mut clock, mut cache, mut out) = (Clock::default(), EncodeCache::default(), Vec::new());
    for _ in 0..common::WARM_UP + common::operations() {
        for key in 0..KEYS {
            let record = NewRecord { key: Some(&[b'a' + key]), value: &[b'x'; 100], ..NewRecord::default() };
            log.publish(topic, &record, &Options::default(), common::NOW).expect("stored");
        }
        log.end_tick(common::NOW);
        out.clear();
        let pulled =
            subscription.pull(&mut log, &mut clock, &mut cache, &ack_keys, &request, common::NOW, &mut out);
        assert_eq!(pulled.messages, u64::from(KEYS));
        for at in memchr::memmem::find_iter(&out, ACK_ID_FIELD) {
            let ack_id = &out[at + ACK_ID_FIELD.len()..][..ACK_ID_LEN];
            subscription.acknowledge(&ack_keys, ack_id, AckAction::Ack, common::NOW).expect("leased");
        }
    }
}
