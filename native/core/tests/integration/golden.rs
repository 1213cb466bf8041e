//! The fixed formats against vectors that another implementation made (`tests/golden/make.py`).
use serde_json::Value;
use sprawl_core::batch::{Header, records, stamp, verify};
use sprawl_core::cursor::{self, Entry};
use sprawl_core::delivery::progress::Progress;
use sprawl_core::disk;
use sprawl_core::disk::extent::{Extent, ExtentKind, FileHeader, Span, SpanKind, spans_of_entries};
use sprawl_core::envelope::{ENVELOPE_LEN, Envelope};
use sprawl_core::ids;
use sprawl_core::log::TopicRecord;

fn load(name: &str) -> Value {
    let path = format!("{}/../../tests/golden/{name}", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

fn bytes(hex: &Value) -> Vec<u8> {
    let hex = hex.as_str().unwrap();
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn number<T: TryFrom<u64>>(value: &Value) -> T {
    let number = value.as_u64().or_else(|| value.as_str()?.parse().ok()).unwrap();
    T::try_from(number).ok().unwrap()
}

#[test]
fn slots_keys_and_topic_ids_are_fixed() {
    let golden = load("ids.json");
    let vectors = |name: &str| golden[name].as_array().unwrap().clone();
    assert!(vectors("slots").len() > 50 && vectors("keys").len() > 20 && vectors("topic_ids").len() == 5);
    for vector in vectors("slots") {
        let name = vector[0].as_str().unwrap();
        assert_eq!(ids::slot_of(name.as_bytes(), number(&vector[1])), number::<u16>(&vector[2]), "{name}");
    }
    for vector in vectors("keys") {
        assert_eq!(ids::partition_of_key(&bytes(&vector[0]), number(&vector[1])), number::<u32>(&vector[2]));
    }
    for vector in vectors("topic_ids") {
        let text = vector[1].as_str().unwrap().as_bytes();
        assert_eq!(&ids::topic_id_text(number(&vector[0]))[..], text);
        assert_eq!(ids::parse_topic_id(text), Some(number(&vector[0])));
    }
}

#[test]
fn cursors_are_fixed() {
    for vector in load("ids.json")["cursors"].as_array().unwrap() {
        let entries: Vec<Entry> = vector["entries"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| Entry {
                topic_id: number(&entry[0]),
                partition: number(&entry[1]),
                epoch: number(&entry[2]),
                next: number(&entry[3]),
            })
            .collect();
        let text = vector["text"].as_str().unwrap();
        assert_eq!(cursor::encode(&entries), text);
        assert_eq!(cursor::decode(text), Ok(entries));
    }
}

#[test]
fn envelopes_and_batches_are_fixed() {
    let golden = load("log.json");
    for (name, vector) in golden.as_object().unwrap() {
        let (sealed, batch) = (bytes(&vector["sealed"]), bytes(&vector["batch"]));
        let (envelope, length) = Envelope::check(&sealed).unwrap().unwrap();
        assert_eq!(length, sealed.len(), "{name}");
        assert_eq!(u64::from(envelope.slot), vector["envelope"]["slot"].as_u64().unwrap());
        assert_eq!(envelope.append_ns, vector["envelope"]["append_ns"].as_i64().unwrap());
        assert_eq!(envelope.expiry_ns, vector["envelope"]["expiry_ns"].as_i64().unwrap());
        assert_eq!(&sealed[ENVELOPE_LEN..], &batch[..]);
        let mut again = Vec::new();
        envelope.write_into(&batch, &mut again);
        assert_eq!(again, sealed);

        let verified = verify(&batch).unwrap().unwrap();
        assert_eq!(verified.count(), envelope.records_count);
        let mut scratch = Vec::new();
        assert_eq!(
            records(&batch, &mut scratch).unwrap().filter_map(Result::ok).count() as u32,
            verified.count()
        );
        let mut stamped = batch.clone();
        stamp(&mut stamped, 0, 0);
        stamp(&mut stamped, 1 << 33, 7);
        assert_eq!(stamped, batch);
        assert_eq!(Header::parse(&batch).unwrap().unwrap().producer_id, 1 << 62);
    }
}

#[test]
fn values_of_the_disk_tier_are_fixed() {
    let golden = load("disk.json");
    let source = &golden["source"];
    let run = vec![b'x'; number(&source["x"])];
    let (before, after) = (bytes(&source["before"]), bytes(&source["after"]));
    let (parts, first) = ([&before[..], &run, &after], number::<u64>(&source["first_lsn"]));
    let window = disk::build(first, &parts, true, &[]).unwrap();
    let stated = golden["index"].as_array().unwrap();
    assert_eq!(window.pairs.len(), stated.len());
    for (pair, stated) in window.pairs.iter().zip(stated) {
        assert_eq!((&pair.key, &pair.value[..]), (&bytes(&stated[0]), &bytes(&stated[1])[..]));
        disk::check_value(&pair.key, &pair.value).unwrap();
    }
    let value_counts = window.header.value_counts;
    assert!(value_counts[..7].iter().all(|count| *count > 0), "a section is not covered: {value_counts:?}");
    let mut header = bytes(&stated[0][1]);
    for version in [1, 2, 4] {
        header[0] = version;
        let error = disk::Header::parse(&header).unwrap_err().to_string();
        assert!(error.contains(&format!("version {version} is not supported, expected 3")), "{error}");
    }
}

#[test]
fn flags_and_transaction_state_are_fixed() {
    let golden = load("transactions.json");
    let mut log = Vec::new();
    for vector in golden["entries"].as_array().unwrap() {
        let (entry, start) = (bytes(&vector[1]), log.len());
        let (envelope, _) = Envelope::check(&entry).unwrap().unwrap();
        assert_eq!(envelope.flags, number::<u16>(&vector[0]));
        envelope.write_into(&entry[ENVELOPE_LEN..], &mut log);
        assert_eq!(log[start..], entry);
    }
    let pairs = disk::build(number(&golden["first_lsn"]), &[&log], true, &[]).unwrap().pairs;
    let built: Vec<_> = pairs.iter().map(|pair| (pair.key.clone(), pair.value.to_vec())).collect();
    let stated = golden["index"].as_array().unwrap().iter().map(|pair| (bytes(&pair[0]), bytes(&pair[1])));
    assert_eq!(built, stated.collect::<Vec<_>>());

    let entries: Vec<_> = disk::transaction_entries(&built.last().unwrap().1).unwrap().collect();
    let checkpoint = sprawl_core::log::transaction_checkpoint::advance(None, &entries).unwrap();
    assert_eq!(checkpoint.state, bytes(&golden["state"]));
    assert_eq!(checkpoint.aborted, [(2, bytes(&golden["aborted"]))]);
}

#[test]
fn headers_of_log_files_and_extents_are_fixed() {
    let golden = load("log_files.json");
    let kind = |vector: &Value| ExtentKind::from_code(number(&vector["kind"])).unwrap();
    for vector in golden["files"].as_array().unwrap() {
        let [log_id, file, salt] = ["log_id", "number", "salt"].map(|name| number(&vector[name]));
        let is_first_use = vector["is_first_use"].as_bool().unwrap();
        let header = FileHeader { kind: kind(vector), log_id, number: file, salt, is_first_use };
        let mut page = bytes(&vector["bytes"]);
        page.resize(4096, 0);
        assert_eq!((FileHeader::parse(&page).unwrap(), header.encode()), (header, page));
    }
    let mut extents = Vec::new();
    for vector in golden["extents"].as_array().unwrap() {
        let [salt, file, offset, lsn] = ["salt", "file", "offset", "lsn"].map(|name| number(&vector[name]));
        let spans = vector["spans"].as_array().unwrap().iter().map(|span| Span {
            kind: SpanKind::from_code(number(&span[0])).unwrap(),
            length: number(&span[1]),
            hash: number(&span[2]),
        });
        let extent = Extent { kind: kind(vector), salt, file, offset, lsn, spans: spans.collect() };
        assert_eq!(extent.encode(), bytes(&vector["bytes"]));
        assert_eq!(Extent::parse(&bytes(&vector["bytes"])).unwrap(), extent);
        assert_eq!(extent.data_offset(), number::<u64>(&vector["data_offset"]));
        extents.push(extent);
    }
    assert_eq!(extents.len(), 4);
    let source = &load("disk.json")["source"];
    let log = [bytes(&source["before"]), vec![b'x'; number(&source["x"])], bytes(&source["after"])].concat();
    assert_eq!(spans_of_entries(extents[0].lsn, &[&log]), extents[0].spans);
}

#[test]
fn records_of_topics_are_fixed() {
    let golden = load("disk.json");
    let (key, mut value) = (7_u64.to_be_bytes(), bytes(&golden["topics"][0]));
    let record = TopicRecord::decode(&key, &value).unwrap();
    assert_eq!((&*record.name, record.config.ttl_s), (&b"orders"[..], 9));
    let ttl_history = [(i64::MIN, 0), (1_700_000_000_123_456_789, 60), (1_700_000_001_000_000_000, 9)];
    assert_eq!(record.ttl_history, ttl_history);
    assert_eq!(record.encode(), value);
    value[0] = 1;
    assert_eq!(TopicRecord::decode(&key, &value), None);
}

#[test]
fn progress_of_another_version_is_rejected() {
    // An empty record has 40 bytes of fixed fields. Version 2 adds three totals.
    for (version, length, is_read) in [(1, 40, false), (1, 43, false), (2, 43, true), (3, 43, false)] {
        let mut record = vec![0; length];
        record[0] = version;
        assert_eq!(Progress::decode(&record).is_some(), is_read, "version {version}");
    }
}
